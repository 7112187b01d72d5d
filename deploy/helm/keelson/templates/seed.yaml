{{- /*
The Job makes the first member a cluster of one. When the servers start, the others join it. An init container would not do: it would
bring the old data back whenever that member loses its volume.
*/}}
{{- $seed := include "keelson.seed" . }}
{{- if $seed }}
{{- $restore := eq $seed "restore" }}
{{- $snapshotClaim := eq (include "keelson.snapshotDir" .) "/snapshot/" }}
{{- $name := include "keelson.name" . }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "keelson.metadata" (list . (print "store-" $name "-0")) | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
    {{- /* The claim leaves the chart with the Job. Argo CD would then prune it, in spite of Helm's annotation. */}}
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  {{- include "keelson.claim" . | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "keelson.metadata" (list . (print $name "-" $seed)) | nindent 2 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      {{- include "keelson.podMetadata" (list . $seed) | nindent 6 }}
    spec:
      {{- include "keelson.pod" . | nindent 6 }}
      {{- /* The volume may stay on this pod's node. */}}
      affinity: {{ include "keelson.affinity" . }}
      restartPolicy: Never
      containers:
        - {{ include "keelson.container" . | indent 10 | trim }}
          command: [keelson]
          args:
            {{- range include (print "keelson." $seed "Args") . | fromYamlArray }}
            - {{ replace "$" "$$" . | toJson }}
            {{- end }}
            - --name={{ $name }}-0
            - --peers={{ $name }}-0={{ include "keelson.peerURL" (list . 0) }}
          {{- if $restore }}
          env:
            {{- include "keelson.backupEnv" . | indent 12 }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- end }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            {{- include "keelson.clientMounts" . | nindent 12 }}
            - {name: store, mountPath: /var/lib/keelson}
            {{- if .Values.migrate.tlsSecret }}
            - {name: source-tls, mountPath: /etc/keelson/source, readOnly: true}
            {{- end }}
            {{- if $snapshotClaim }}
            - {name: snapshot, mountPath: /snapshot, readOnly: true}
            {{- end }}
            {{- if $restore }}
            {{- include "keelson.backupMounts" . | indent 12 }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
            {{- end }}
      volumes:
        {{- include "keelson.clientVolumes" (list . true) | nindent 8 }}
        - {name: store, persistentVolumeClaim: {claimName: store-{{ $name }}-0}}
        {{- with .Values.migrate.tlsSecret }}
        - {name: source-tls, secret: {secretName: {{ quote . }}}}
        {{- end }}
        {{- if $snapshotClaim }}
        - {name: snapshot, persistentVolumeClaim: {claimName: {{ quote .Values.restore.existingClaim }}}}
        {{- end }}
        {{- if $restore }}
        {{- include "keelson.backupVolumes" . | indent 8 }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
        {{- end }}
{{- end }}
