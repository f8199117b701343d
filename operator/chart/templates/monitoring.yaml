{{- /* Applies the values under `monitoring` to the generated files in files/. */}}
{{- $monitoring := .Values.monitoring }}
{{- $namespace := $monitoring.namespace | default .Release.Namespace }}
{{- $labels := merge (dict) $monitoring.labels (dict "app.kubernetes.io/part-of" "mizuya") .Values.commonLabels }}

{{- if $monitoring.podMonitors.enabled }}
{{- $specs := .Files.Get "files/pod-monitors.yaml" | fromYaml }}
{{- $_ := set (get $specs "mizuya-operator") "namespaceSelector" (dict "matchNames" (list .Release.Namespace)) }}
{{- if .Values.watchNamespace }}
{{- $_ := set $specs.mizuya "namespaceSelector" (dict "matchNames" (list .Values.watchNamespace)) }}
{{- end }}
{{- range $name, $spec := $specs }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- /* Several releases can share monitoring.namespace. */}}
  name: {{ $name }}{{ with $.Values.watchNamespace }}-{{ . }}{{ end }}
  namespace: {{ quote $namespace }}
  labels: {{ toJson $labels }}
spec: {{- toYaml $spec | nindent 2 }}
{{- end }}
{{- end }}

{{- if $monitoring.alerts.enabled }}
{{- $group := first (.Files.Get "files/alerts.yaml" | fromYaml).groups }}
{{- $rules := list }}
{{- $names := list }}
{{- range $rule := $group.rules }}
  {{- $override := get $monitoring.alerts.overrides ($rule.alert | default "") | default dict }}
  {{- if $rule.alert }}
    {{- $names = append $names $rule.alert }}
    {{- $_ := set $rule "for" ($override.for | default $rule.for) }}
    {{- $_ := set $rule "labels" (merge (pick $override "severity") $monitoring.alerts.labels $rule.labels) }}
    {{- if hasKey $override "threshold" }}
      {{- if not (regexMatch "[<>] [0-9.]+$" $rule.expr) }}
        {{- fail (printf "monitoring.alerts.overrides.%s: this alert has no threshold; remove `threshold`" $rule.alert) }}
      {{- end }}
      {{- $_ := set $rule "expr" (regexReplaceAllLiteral "[0-9.]+$" $rule.expr (toString $override.threshold)) }}
    {{- end }}
    {{- with $monitoring.alerts.runbookUrl }}
      {{- $_ := set $rule.annotations "runbook_url" (printf "%s#%s" . (lower $rule.alert)) }}
    {{- end }}
  {{- end }}
  {{- if dig "enabled" true $override }}
    {{- $rules = append $rules $rule }}
  {{- end }}
{{- end }}
{{- range $name, $_ := $monitoring.alerts.overrides }}
  {{- if not (has $name $names) }}
    {{- fail (printf "monitoring.alerts.overrides: there is no alert %s; use one of %s" $name (join ", " $names)) }}
  {{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: mizuya
  namespace: {{ quote $namespace }}
  labels: {{ toJson $labels }}
spec:
  groups: {{- toYaml (list (set $group "rules" $rules)) | nindent 2 }}
{{- end }}

{{- if $monitoring.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: mizuya-dashboard
  namespace: {{ quote $namespace }}
  labels: {{ toJson (merge (dict) $monitoring.dashboard.labels $labels) }}
  annotations: {{ toJson $monitoring.dashboard.annotations }}
data:
  mizuya.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}
