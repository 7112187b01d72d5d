# A patch for the control plane nodes of Talos (docs/set-up/talos.md). For a bucket at Amazon, remove the endpoint.
cluster:
  etcd:
    image: registry.example/keelson/etcd:v3.7.4-0
    extraArgs:
      backup-to: s3://backups/prod
      backup-s3-endpoint: https://s3.example
      backup-continuous: 5s
      backup-keep-for: 30d
machine:
  env:
    AWS_ACCESS_KEY_ID: KEY
    AWS_SECRET_ACCESS_KEY: SECRET
