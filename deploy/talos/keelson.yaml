# A machine configuration patch that runs Keelson in place of etcd on Talos control plane nodes (docs/set-up/talos.md).
# For Amazon S3, remove backup-s3-endpoint.
cluster:
  etcd:
    image: registry.example/keelson/etcd:v3.7.5-0
    extraArgs:
      backup-to: s3://backups/prod
      backup-s3-endpoint: https://s3.example
      backup-continuous: 5s
      backup-keep-for: 30d
machine:
  env:
    AWS_ACCESS_KEY_ID: KEY
    AWS_SECRET_ACCESS_KEY: SECRET
