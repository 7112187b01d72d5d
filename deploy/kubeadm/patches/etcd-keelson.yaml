# Save this patch as /etc/kubernetes/patches/etcd-keelson.yaml on each control plane node (docs/set-up/kubeadm.md).
# It mounts the backup disk in the pod at the same path as on the node. That works even if the disk is mounted after the pod has started.
# The startup probe uses /livez because /readyz fails during a restore, and the kubelet would kill the pod after four minutes.
spec:
  containers:
  - name: etcd
    startupProbe: {httpGet: {path: /livez}}
    volumeMounts:
    - {name: backup, mountPath: /mnt/backup, mountPropagation: HostToContainer}
  volumes:
  - {name: backup, hostPath: {path: /mnt/backup, type: DirectoryOrCreate}}
