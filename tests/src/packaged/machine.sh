# shellcheck shell=bash
# Turns new mount and UTS namespaces into the machine in $MACHINE, which has the binary $BINARY and the units in $UNITS.
mount --bind "$BINARY" "$MACHINE/srv/bin/quarry"
for dir in srv var/lib etc; do mount --rbind "$MACHINE/$dir" "/$dir"; done
hostname "${MACHINE##*/}"

# Runs a service with the user, the environment and the command of its unit. It holds a lock on its log.
run_service() {
  local unit=$UNITS/$1.service user file variables command
  user=$(sed -n 's/^User=//p' "$unit")
  file=$(sed -n 's/^EnvironmentFile=-//p' "$unit")
  install -d -m 700 -o "$user" -g "$user" "/var/lib/$(sed -n 's/^StateDirectory=//p' "$unit")"
  mapfile -t variables < <(sed -n 's/^Environment=//p' "$unit" && if [ -e "$file" ]; then cat "$file"; fi)
  read -ra command < <(sed -n 's|^ExecStart=/usr|/srv|p' "$unit")
  flock 1
  cd / && umask 077 && exec setpriv --reuid "$user" --regid "$user" --clear-groups env -i "${variables[@]}" "${command[@]}"
}

# Stands in for systemd. A start returns when the server is ready.
systemctl() (
  set +x
  service=${!#}
  log=$MACHINE/$service.log pid=$MACHINE/$service.pid
  [ -e "$UNITS/$service.service" ] || exit 5
  if [[ $1 =~ ^(stop|restart)$ && -e $pid ]]; then
    kill "$(cat "$pid")"
    flock -w 60 "$log" rm "$pid"
  fi
  if [[ $* =~ ^(start|restart|enable\ --now)\  && ! -e $pid ]]; then
    : >"$log"
    (exec </dev/null >>"$log" 2>&1 && run_service "$service") &
    echo $! >"$pid"
    SECONDS=0
    until grep -q ' is ready' "$log"; do
      if ! kill -0 $! || ((SECONDS > 90)); then cat "$log" >&2 && exit 1; fi
      sleep 0.1
    done
  fi
)
