{{- /* The files under files/ are links to deploy/prometheus and deploy/grafana. */}}
{{- $name := include "keelson.name" . }}
{{- $job := include "keelson.job" . }}
{{- if not (include "keelson.seed" .) }}
{{- if .Values.monitoring.serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "keelson.metadata" (list . $name) | nindent 2 }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels:
      {{- include "keelson.labels" . | nindent 6 }}
      {{- include "keelson.storeLabel" . | nindent 6 }}
      app.kubernetes.io/component: headless
  endpoints:
    - port: metrics
      {{- /* The alerts add up the servers of a job, and expect that only the label "instance" tells them apart. */}}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ quote $job }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
        - {action: labeldrop, regex: pod}
{{- end }}
{{- if .Values.monitoring.prometheusRule }}
{{- $file := .Files.Get "files/rules.yaml" | replace `job=~".*etcd.*|.*keelson.*"` (printf "job=%q" $job) | fromYaml }}
{{- range required "files/rules.yaml has no alerts: this copy of the chart has lost its symbolic links" $file.groups }}
{{- $rules := list }}
{{- range .rules }}
{{- /* Servers on Postgres need no majority. */}}
{{- if not (and $.Values.postgres.existingSecret (eq .alert "etcdInsufficientMembers")) }}{{ $rules = append $rules . }}{{ end }}
{{- end }}
{{- $_ := set . "rules" $rules }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "keelson.metadata" (list . $name) | nindent 2 }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- toYaml $file | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "keelson.metadata" (list . (print $name "-dashboard")) | nindent 2 }}
    {{- merge (deepCopy .Values.monitoring.labels) (dict "grafana_dashboard" "1") | toYaml | nindent 4 }}
data:
  keelson.json: {{ .Files.Get "files/keelson.json" | mustFromJson | toJson | quote }}
{{- end }}
{{- end }}
