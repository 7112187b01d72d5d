# The data, the backups and the certificates always stay. So does the user who owns them.
if [ "$1" = purge ] && ! installed_by_hand; then
	rm -f $settings
	rmdir /etc/keelson 2>/dev/null || true
fi
if systemd_runs; then systemctl daemon-reload || true; fi
