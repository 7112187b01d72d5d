# The data, the backups and the certificates always stay. So does the user who owns them.
# So do the settings of "keelson init". Without them a new installation would refuse to serve those data.
if [ "$1" = purge ] && ! installed_by_hand && ! grep -qsE '^[[:space:]]*(ETCD|KEELSON)_CONFIG_FILE=.*keelson\.yaml' $settings; then
	rm -f $settings
	rmdir /etc/keelson 2>/dev/null || true
fi
if systemd_runs; then systemctl daemon-reload || true; fi
