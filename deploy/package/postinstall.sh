# This script starts, enables and restarts nothing. Many machines need only the command, and members must restart one at a time.
case $1:${2:-} in
configure: | 1:) first=yes ;;
configure:* | [0-9]*) first= ;;
*) exit 0 ;;
esac

if command -v systemd-sysusers >/dev/null; then
	systemd-sysusers keelson.conf
else
	getent group keelson >/dev/null || groupadd --system keelson
	getent passwd keelson >/dev/null ||
		useradd --system --gid keelson --comment Keelson --home-dir /var/lib/keelson --no-create-home --shell /usr/sbin/nologin keelson
fi

if installed_by_hand; then
	echo "keelson: $own_unit or its drop-in stays in use. To change to the package's unit, see /usr/share/doc/keelson/docs/set-up/install.md"
elif [ -n "$first" ] && [ ! -e $settings ] && [ ! -L $settings ]; then
	install -D -m 640 -g keelson /usr/share/keelson/keelson.env $settings
fi
if [ -e /usr/local/bin/keelson ] && ! [ /usr/local/bin/keelson -ef /usr/bin/keelson ]; then
	echo "keelson: /usr/local/bin/keelson comes before the package's /usr/bin/keelson in the usual PATH"
fi

if systemd_runs; then
	systemctl daemon-reload || true
	if ! installed_by_hand && systemctl is-active --quiet keelson.service; then
		echo "keelson: the server runs the previous version until: systemctl restart keelson"
	fi
fi
