# Saves a snapshot every night, into a directory of the control plane node. For clusters made by kubeadm, with Keelson or etcd.
#
# Keelson can also make backups by itself, verify them, and put them into a bucket: see docs/every-day/backups.md. Use this file if you want to
# see your backups as jobs, or have such jobs already. It needs no shell in the images.
#
#   kubectl apply -f cronjob.yaml
#   kubectl -n kube-system create job --from=cronjob/etcd-backup etcd-backup-now    # one now
apiVersion: batch/v1
kind: CronJob
metadata:
  name: etcd-backup
  namespace: kube-system
spec:
  schedule: "0 2 * * *"
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 3600
  successfulJobsHistoryLimit: 3
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: 3600 # one that hangs would keep all later ones away
      template:
        spec:
          restartPolicy: OnFailure
          automountServiceAccountToken: false
          hostNetwork: true # etcd listens on the node's 127.0.0.1
          nodeSelector:
            node-role.kubernetes.io/control-plane: ""
          tolerations:
            - key: node-role.kubernetes.io/control-plane
              operator: Exists
              effect: NoSchedule
          initContainers: # one after the other, and each only if the one before was well
            - name: save
              image: registry.k8s.io/etcd:3.7.0-0
              command:
                - etcdctl
                - --endpoints=https://127.0.0.1:2379
                - --cacert=/etc/kubernetes/pki/etcd/ca.crt
                - --cert=/etc/kubernetes/pki/etcd/healthcheck-client.crt
                - --key=/etc/kubernetes/pki/etcd/healthcheck-client.key
                - snapshot
                - save
                - /backup/$(POD_NAME).db
              env: &env
                - name: POD_NAME # of its own for each backup
                  valueFrom:
                    fieldRef:
                      fieldPath: metadata.name
              volumeMounts:
                - name: certs
                  mountPath: /etc/kubernetes/pki/etcd
                  readOnly: true
                - &backup
                  name: backup
                  mountPath: /backup
            - name: verify
              image: registry.k8s.io/etcd:3.7.0-0
              command:
                - etcdutl
                - --write-out=table
                - snapshot
                - status
                - /backup/$(POD_NAME).db
              env: *env
              volumeMounts:
                - *backup
          containers:
            - name: remove-old
              image: busybox:1.37
              command:
                - find
                - /backup
                - -maxdepth
                - "1"
                - -name
                - etcd-backup-*.db*
                - -mtime
                - "+30"
                - -print
                - -delete
              volumeMounts:
                - *backup
          volumes:
            - name: certs
              hostPath:
                path: /etc/kubernetes/pki/etcd
                type: Directory
            - name: backup
              hostPath:
                path: /var/backups/etcd
                type: DirectoryOrCreate
