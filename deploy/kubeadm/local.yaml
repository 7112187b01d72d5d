# Creates a cluster that runs Keelson in the etcd static pod, with a continuous backup: kubeadm init --config local.yaml
# Prepare the node first (docs/set-up/kubeadm.md). kubeadm builds the image name as imageRepository/etcd:imageTag.
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v1.37.3
etcd:
  local:
    dataDir: /var/lib/etcd
    imageRepository: localhost/keelson
    imageTag: 3.7.5-0
    extraArgs:
    - {name: backup-to, value: /mnt/backup/keelson/prod}
    - {name: backup-continuous, value: 5s}
    - {name: backup-keep-for, value: 30d}
    - {name: restore-if-empty, value: "true"}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
patches: {directory: /etc/kubernetes/patches}
