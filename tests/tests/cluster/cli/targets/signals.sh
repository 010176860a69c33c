# shellcheck shell=bash
# A signal to a pipeline loses nothing that is appended, and publishes nothing that is incomplete.
mkfifo pipe

# stop SIGNAL: the last background command finds the signal and the end of its input at the same instant.
stop() {
  local code=0
  kill -STOP $!; kill "-$1" $!; exec 3>&-; kill -CONT $!
  wait $! || code=$?
  same "$1 $code" "$1 130"
}

echo complete | quarry put - "$R/dump"
echo "put - $R/dump" >script
for signal in TERM INT HUP; do
  env --default-signal quarry append "$R/$signal" <pipe 2>said &
  exec 3>pipe
  echo first >&3
  until [ "$(quarry cat "$R/$signal" 2>&1)" = first ]; do kill -0 $!; sleep 0.2; done
  printf 'second\nunfinished' >&3
  stop $signal
  same "$(quarry cat "$R/$signal" | xargs)" 'first second unfinished'

  for line in "put - $R/dump" "put /dev/stdin $R/dump" 'txn script' 'txn -'; do
    read -ra words <<<"$line"
    env --default-signal quarry "${words[@]}" <pipe 2>said &
    exec 3>pipe
    # More than the pipe holds, so the command has begun to read.
    printf 'rm %s\n%2000000s\n' "$R/dump" '' >&3
    stop $signal
    same "$(quarry cat "$R/dump")" complete
  done
done
