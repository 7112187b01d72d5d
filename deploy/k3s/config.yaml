# Makes k3s or RKE2 use a Keelson server on the same machine (docs/set-up/k3s.md). Add these lines to /etc/rancher/k3s/config.yaml on a server node.
# For a Keelson cluster, list all members in datastore-endpoint: https://10.0.0.1:2379,https://10.0.0.2:2379,https://10.0.0.3:2379
datastore-endpoint: "https://127.0.0.1:2379"
datastore-cafile: /etc/rancher/keelson/ca.crt
datastore-certfile: /etc/rancher/keelson/client.crt
datastore-keyfile: /etc/rancher/keelson/client.key
