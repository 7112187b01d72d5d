# The settings of this Keelson server. Each flag of "keelson serve --help" can be a key here.
# Restart the server after a change.
name: b
data-dir: /srv/b/data

# The keys and certificates. The server renews them, and requires a certificate from each client and member.
pki-dir: /srv/b/pki

# Where the server listens, and where others reach it.
listen-client-urls: https://127.0.0.2:2379
advertise-client-urls: https://127.0.0.2:2379
listen-peer-urls: https://127.0.0.2:2380
initial-advertise-peer-urls: https://127.0.0.2:2380

# The settings that all members share. keelson join got them with the invitation 4ec73776.
witness: s3://backups/witness
backup-to: s3://backups/prod
backup-continuous: 5s
backup-keep-for: 30d
backup-recipient: ["age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"]
backup-s3-endpoint: http://127.0.0.1:9000
backup-s3-region: us-east-1
backup-s3-addressing: path
watch-progress-notify-interval: 5s
backup-s3-credentials-file: /srv/b/s3-credentials
