case $1 in
remove | 0) ;;
*) exit 0 ;; # an upgrade
esac
if installed_by_hand; then exit 0; fi

if systemd_runs; then systemctl stop keelson.service || true; fi
if command -v systemctl >/dev/null; then systemctl --no-reload disable keelson.service || true; fi
