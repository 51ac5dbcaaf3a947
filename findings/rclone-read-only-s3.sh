#!/usr/bin/env bash
# rclone 1.73.3: `rclone serve s3 --read-only` answers a PUT with 500 InternalError, where S3 answers
# 403 AccessDenied. Clients treat a 500 as temporary and retry it, so a checkpoint to a read-only
# gateway looks like an outage instead of failing at once.
#
# Output seen:
#   GET 200
#   PUT 500 InternalError
set -euo pipefail
dir=$(mktemp -d)
trap 'kill "${server:-}" 2> /dev/null || true; rm -rf "$dir"' EXIT
micromamba create --quiet --yes --prefix "$dir/env" --channel conda-forge rclone=1.73.3 > /dev/null
mkdir -p "$dir/data/checkpoints"
echo weights > "$dir/data/checkpoints/old"

port=$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
"$dir/env/bin/rclone" serve s3 --read-only --addr "127.0.0.1:$port" "$dir/data" 2> /dev/null &
server=$!
request() { curl --silent --noproxy '*' --output "$dir/body" --write-out '%{http_code}' "$@"; }
bucket=http://127.0.0.1:$port/checkpoints
get=$(request --retry 30 --retry-delay 1 --retry-connrefused "$bucket/old")
put=$(request --upload-file "$dir/data/checkpoints/old" "$bucket/new")
seen="GET $get
PUT $put $(sed -n 's/.*<Code>\(.*\)<\/Code>.*/\1/p' "$dir/body")"
echo "$seen"
[ "$seen" = $'GET 200\nPUT 500 InternalError' ]
