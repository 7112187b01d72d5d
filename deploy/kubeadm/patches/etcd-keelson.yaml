# /etc/kubernetes/patches/etcd-keelson.yaml of each control plane node (docs/set-up/kubeadm.md).
# The pod sees the backup's disk at the same path as the node, even if the disk is mounted after the pod has started.
# The startup probe asks /livez, because /readyz fails during a restore, and the kubelet would end that after four minutes.
spec:
  containers:
  - name: etcd
    startupProbe: {httpGet: {path: /livez}}
    volumeMounts:
    - {name: backup, mountPath: /mnt/backup, mountPropagation: HostToContainer}
  volumes:
  - {name: backup, hostPath: {path: /mnt/backup, type: DirectoryOrCreate}}
