# k3s or RKE2 on a Keelson that runs beside it (docs/set-up/k3s.md). Add this to /etc/rancher/k3s/config.yaml of a server node.
# Name all members of a cluster: https://10.0.0.1:2379,https://10.0.0.2:2379
datastore-endpoint: "https://127.0.0.1:2379"
datastore-cafile: /etc/rancher/keelson/ca.crt
datastore-certfile: /etc/rancher/keelson/client.crt
datastore-keyfile: /etc/rancher/keelson/client.key
