# The settings of this Keelson server. Each flag of "keelson serve --help" can be a key here.
# Restart the server after a change.
name: a
data-dir: /srv/a/data

# The keys and certificates. The server renews them, and requires a certificate from each client and member.
pki-dir: /srv/a/pki

# Where the server listens, and where others reach it.
listen-client-urls: https://127.0.0.1:2379
advertise-client-urls: https://127.0.0.1:2379
listen-peer-urls: https://127.0.0.1:2380
initial-advertise-peer-urls: https://127.0.0.1:2380

# Idle watches get a progress notification this often, as under kubeadm.
watch-progress-notify-interval: 5s

# The witness lets one of two machines take over when the other fails.
witness: s3://backups/witness

# The continuous backup.
backup-to: s3://backups/prod
backup-continuous: 5s
backup-keep-for: 30d
backup-recipient: ["age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"]
backup-s3-credentials-file: /srv/a/s3-credentials
backup-s3-endpoint: http://127.0.0.1:9000
backup-s3-region: us-east-1
backup-s3-addressing: path
