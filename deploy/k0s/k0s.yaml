# Makes k0s use a Keelson server on the same machine (docs/set-up/k0s.md). This is /etc/k0s/k0s.yaml on a controller.
apiVersion: k0s.k0sproject.io/v1beta1
kind: ClusterConfig
metadata: {name: k0s}
spec:
  storage:
    type: etcd
    etcd:
      externalCluster:
        endpoints: ["https://127.0.0.1:2379"]
        etcdPrefix: /registry
        caFile: /etc/k0s/keelson/ca.crt
        clientCertFile: /etc/k0s/keelson/client.crt
        clientKeyFile: /etc/k0s/keelson/client.key
