# shellcheck shell=bash
# The situations with which the examples of task pages begin. A page calls these functions in its hints `begin` and `run`.
# run.py gives them the page's ports, and stops whatever they leave running.

# Repeats a command until it succeeds, for up to five minutes, because a first build downloads packages.
await() {
  local deadline=$((SECONDS + 300))
  until "$@" >"$SETUP_LOGS/await.log" 2>&1; do
    if ((SECONDS > deadline)); then
      tail -n 30 "$SETUP_LOGS/await.log" "$SETUP_LOGS"/*.out
      return 1
    fi
    sleep 0.2
  done
}

# Starts a development cluster with these arguments, and waits until it serves, with its project if it has one.
start_dev() {
  local output=$SETUP_LOGS/dev.out ready='stop with Ctrl-C'
  if grep -qs '^\[machines' telegraft.toml; then ready='is up to date'; fi
  telegraft dev "$@" >"$output" 2>&1 &
  await grep -E "$ready|^error" "$output"
  if grep -q '^error' "$output"; then
    cat "$output"
    return 1
  fi
}

# Creates a project with this name, and enters its folder. It has no page, which would only slow down its builds.
new_module() {
  telegraft new "$1"
  cd "$1" || return
  rm -r scenarios module.test.ts page
  sed -i '/^\[clients\]/,$d' telegraft.toml
}

# Three hosts with the chat in `main`. The files chat.wasm and chat-v2.wasm are that module, and another version of it.
start_chat() {
  telegraft module example chat
  next_version chat.wasm chat-v2.wasm
  start_dev --example chat
}

# Copies a module, and gives the copy another digest by appending an empty custom section named `v`.
next_version() {
  { cat "$1" && printf '\0\2\1v'; } >"$2"
}

# Creates machines with these names, which run the example module `kv`.
add_machines() {
  telegraft module example kv
  for name in "$@"; do telegraft machine create "$name" --module kv.wasm; done
}

# Copies the contract and the counters from the repository, and uses the Go of `make setup-toolchains`.
copy_counters() {
  : "${TOOLCHAINS:?run this page with make examples-check}"
  PATH=$TOOLCHAINS/go/bin:$PATH
  mkdir examples
  cp -r "$STAND_INS/../../wit" .
  cp -r "$STAND_INS/../../examples/counter" examples
}

# Gives the Go module in this folder its dependencies from `make setup-toolchains`, so that it downloads nothing.
use_local_go_modules() {
  export GOPROXY=off
  go mod edit -replace "go.bytecodealliance.org/pkg=$TOOLCHAINS/go-pkg" \
    -replace "google.golang.org/protobuf=$TOOLCHAINS/go-protobuf"
}

# Writes app.db, the SQLite file of a shop with one user and no orders.
write_shop_database() {
  sqlite3 app.db "
    CREATE TABLE users (id INTEGER PRIMARY KEY, email TEXT NOT NULL);
    CREATE TABLE orders (id INTEGER PRIMARY KEY, user_id INTEGER NOT NULL REFERENCES users, total REAL NOT NULL);
    INSERT INTO users VALUES (7, 'Ada@Example.com');"
  printf 'id,user_id,total\n1,7,19.5\n2,7,120\n' >orders.csv
}

# Plays the issuer https://login.example.com: writes its public key to issuer.json, and a JWT for ada to ada.jwt.
write_jwt() {
  local claims header modulus signature
  base64url() { basenc --base64url --wrap=0 | tr -d =; }
  openssl genrsa -out issuer.key 2048
  modulus=$(openssl rsa -in issuer.key -noout -modulus | cut -d= -f2 | basenc --base16 --decode | base64url)
  printf '{"keys": [{"kty": "RSA", "kid": "1", "e": "AQAB", "n": "%s"}]}' "$modulus" >issuer.json
  header=$(printf '{"alg": "RS256", "kid": "1"}' | base64url)
  claims=$(printf '{"iss": "https://login.example.com", "aud": "telegraft", "sub": "ada", "email": "ada@example.com", "exp": %d}' \
    $(($(date +%s) + 3600)) | base64url)
  signature=$(printf %s "$header.$claims" | openssl dgst -sha256 -sign issuer.key | base64url)
  echo "$header.$claims.$signature" >ada.jwt
}

# Starts the host with this number, from 1 to 4, as on the server 10.0.0.NUMBER. Further arguments go to the host.
start_host() {
  local number=$1 port=$((7400 + 10 * ($1 - 1)))
  shift
  mkdir -p "data$number"
  telegraft serve --data-dir "data$number" --client-listen "127.0.0.1:$port" --peer-listen "127.0.0.1:$((port + 1))" \
    --http-listen "127.0.0.1:$((port + 2))" "$@" >>"$SETUP_LOGS/host$number.out" 2>&1 &
  echo $! >"host$number.pid"
  await curl --fail "http://127.0.0.1:$((port + 2))/livez"
}

# Lets the host with this number join the cluster of host 1, and waits until the cluster is healthy.
join_host() {
  start_host "$1" --join 10.0.0.1:7401
  await curl --fail "http://127.0.0.1:$((7402 + 10 * ($1 - 1)))/readyz"
  await telegraft status
}

# A cluster of three hosts without a module, as "A cluster without managed certificates" creates it.
start_cluster() {
  start_host 1
  telegraft cluster init
  join_host 2
  join_host 3
}

# A cluster of one host with managed certificates. Later commands use its first profile.
start_managed_host() {
  unset TELEGRAFT_HOST
  start_host 1 --create admin
  export TELEGRAFT_PROFILE=$PWD/admin
  await telegraft token list
}

# Creates the project `polls` of the page "Projects", and enters its folder.
enter_polls_project() {
  mkdir polls
  cd polls || return
  telegraft module example poll
  printf 'name = "polls"\n[machines.polls]\nmodule = "poll.wasm"\nsettings = { title = "Lunch" }\n' >telegraft.toml
}

# Kills the host with this number, and starts it again with an empty data folder.
lose_disk() {
  kill -9 "$(cat "host$1.pid")"
  await bash -c "! curl http://127.0.0.1:$((7402 + 10 * ($1 - 1)))/livez"
  rm -r "data$1"
  start_host "$1" --join 10.0.0.1:7401
}
