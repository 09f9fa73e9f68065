# What the checks of the image and of the chart share: Podman, with storage of its own, and the image in it.
# shellcheck shell=bash disable=SC2154 # steps.bash has the variables

# build_image FILE.deb: builds localhost/telegraft:latest. The base is from debootstrap, so no registry is needed.
build_image() {
  export CONTAINERS_CONF=$work/containers.conf CONTAINERS_STORAGE_CONF=$work/storage.conf
  cat >"$CONTAINERS_STORAGE_CONF" <<END
[storage]
driver = "overlay"
graphroot = "$work/storage"
runroot = "$work/running"
[storage.options.overlay]
skip_mount_home = "true"
END
  cat >"$CONTAINERS_CONF" <<END
[containers]
# The containers stay in the control group of the check, which may not be allowed to raise its limits.
cgroups = "disabled"
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "crun"
tmp_dir = "$work/podman"
[network]
network_backend = "netavark"
network_config_dir = "$work/networks"
END
  minbase
  step "the image is built from the package"
  install -D -m 0644 "$1" "$work/context/telegraft.deb"
  prints '' buildah from --name base scratch
  prints '' buildah add base "$cache/minbase" /
  prints '' buildah commit --rm base localhost/minbase
  prints '' buildah build --isolation chroot --pull-never --file "$deploy/container/Containerfile" \
    --build-arg BASE=localhost/minbase --tag localhost/telegraft:latest "$work/context"
}

container_logs() {
  for container in $(podman ps --all --format '{{.Names}}'); do
    echo "-- $container"
    podman logs --tail 12 "$container" || true
  done >&2
}
