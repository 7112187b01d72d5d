# k0s on a Keelson that runs beside it (docs/set-up/k0s.md): /etc/k0s/k0s.yaml of a controller.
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
