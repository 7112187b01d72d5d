# The settings of this Keelson server. Each flag of "keelson serve --help" can be a key here.
# Restart the server after a change.
name: s
data-dir: /srv/single/data

# The keys and certificates. The server renews them, and requires a certificate from each client and member.
pki-dir: /srv/single/pki

# Where the server listens, and where others reach it.
listen-client-urls: https://127.0.0.1:2479
advertise-client-urls: https://127.0.0.1:2479

# A crash may lose the last heartbeats and events of Kubernetes. No other machine can join.
sync: relaxed

# Idle watches get a progress notification this often, as under kubeadm.
watch-progress-notify-interval: 5s

# The continuous backup.
backup-to: /srv/backups
backup-continuous: 5s
backup-keep-for: 30d
restore-if-empty: true
