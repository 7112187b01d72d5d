# The data, the backups and the certificates always stay. So does the user who owns them.
# So do settings other than the package's. Without them a new installation would serve those data with no TLS and no backup.
edited() { grep -qsvE '^[[:space:]]*(#|$)|^ETCD_(LISTEN|ADVERTISE)_CLIENT_URLS=http://127\.0\.0\.1:2379$' $settings; }
if [ "$1" = purge ] && ! installed_by_hand && ! edited; then
	rm -f $settings
	rmdir /etc/keelson 2>/dev/null || true
fi
if systemd_runs; then systemctl daemon-reload || true; fi
