# What the checks of the packages share: their output, a clean Debian root, and namespaces that hold all that they start.
# shellcheck shell=bash

deploy=$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")
# shellcheck disable=SC1091
release=$(. /etc/os-release && echo "$VERSION_CODENAME")
cache=${XDG_CACHE_HOME:-$HOME/.cache}/telegraft/$release
# Seconds to wait for what should take one.
patience=120

step() { echo "== $*"; }
fail() { echo "FAILED: $*" >&2; exit 1; }

# prints PATTERN COMMAND...: the command must succeed, and print a line that matches.
prints() {
  local output
  output=$("${@:2}" 2>&1) || fail "${*:2}"$'\n'"$output"
  grep -qE -- "$1" <<<"$output" || fail "${*:2} does not print '$1':"$'\n'"$output"
}

prints_nothing() {
  local output
  if ! output=$("$@" 2>&1) || test -n "$output"; then fail "$*"$'\n'"$output"; fi
}

# refuses PATTERN COMMAND...: the command must fail, and print a line that matches.
refuses() {
  local output
  if output=$("${@:2}" 2>&1); then fail "${*:2} has succeeded:"$'\n'"$output"; fi
  grep -qE -- "$1" <<<"$output" || fail "${*:2} does not print '$1':"$'\n'"$output"
}

# eventually COMMAND...: repeats a command, or a check such as `prints`, until it succeeds.
eventually() {
  local output end=$((SECONDS + patience))
  until output=$("$@" 2>&1); do
    ((SECONDS < end)) || fail "not within $patience s: $*"$'\n'"$output"
    sleep 1
  done
}

# Creates $cache/minbase, a minimal system of this computer's release, from the mirror that apt uses here.
minbase() {
  test -d "$cache/minbase" && return
  local mirror
  # shellcheck disable=SC2016 # apt replaces it
  mirror=$(apt-get indextargets --format '$(REPO_URI)' "Codename: $release" 'Component: main' 'Created-By: Packages' | sed -n 1p)
  test -n "$mirror" || fail "apt knows no mirror of $release: run apt-get update"
  step "debootstrap $release into $cache, where it stays for the next check"
  mkdir -p "$cache"
  rm -rf --one-file-system "$cache/new"
  unshare --mount debootstrap --variant=minbase "$release" "$cache/new" "$mirror" >"$cache/debootstrap.log" 2>&1 ||
    fail "debootstrap: see $cache/debootstrap.log"
  rm -f "$cache"/new/var/cache/apt/archives/*.deb
  mv "$cache/new" "$cache/minbase"
}

# Creates the folder $work, which is removed at the end. Only its owner can enter it.
create_work() {
  test "$(id -u)" = 0 || fail "this check creates namespaces and mounts: run it as root"
  work=$(mktemp -d -t telegraft-check.XXXXXX)
  trap 'rm -rf --one-file-system "$work"' EXIT
}

# Unpacks the folder deploy of the newest release into $work/released, to check the upgrade of its installations.
unpack_released() {
  local commit
  commit=$(sed -n 's/^RELEASES := .* //p' "$deploy/../Makefile")
  mkdir "$work/released"
  git -C "$deploy/.." archive "$commit" deploy | tar -x --strip-components 1 -C "$work/released"
}

# isolated FUNCTION: runs a function with processes, mounts, control groups and a network of its own. It cannot reach
# this computer's network, and the kernel ends all that it has started when it ends.
isolated() {
  local group status=0
  group=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)$(sed -n 's/^0:://p' /proc/self/cgroup)
  group=$group/$(basename "$work")
  mkdir "$group"
  {
    echo 'set -euo pipefail'
    declare -p deploy release cache patience work
    declare -f
    echo 'mount -t tmpfs tmpfs /run && mount -t sysfs sysfs /sys && mount -t cgroup2 cgroup2 /sys/fs/cgroup'
    echo "ip link set lo up && $1"
  } >"$work/isolated"
  (
    echo "$BASHPID" >"$group/cgroup.procs"
    exec setpriv --pdeathsig KILL unshare --pid --kill-child --mount-proc --net --cgroup bash "$work/isolated" </dev/null
  ) || status=$?
  eventually find "$group" -depth -type d -delete
  return $status
}
