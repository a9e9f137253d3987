{{- $name := include "quorate.name" . }}
{{- $domain := printf "%s-peers.%s.svc.%s" $name .Release.Namespace .Values.clusterDomain }}
{{- $repository := required "set image.repository to an image built from deploy/Containerfile" .Values.image.repository }}
{{- if lt (int .Values.replicas) 1 }}
{{- fail "replicas must be a number of at least 1" }}
{{- end }}
{{- if and .Values.clientTLS.requireCertificates (not .Values.clientTLS.secretName) }}
{{- fail "clientTLS.requireCertificates needs clientTLS.secretName" }}
{{- end }}
{{- if and .Values.clientTLS.requireCertificates .Values.allowAnonymous }}
{{- fail "allowAnonymous has no effect with clientTLS.requireCertificates: set only one" }}
{{- end }}
{{- $archive := .Values.archive | default dict }}
{{- if and (or $archive.location $archive.secretName $archive.caSecretName) (not (and $archive.location $archive.secretName)) }}
{{- fail "an archive needs both archive.location and archive.secretName" }}
{{- end }}
{{- if and $archive.location (not (hasPrefix "s3://" $archive.location)) }}
{{- fail "archive.location must begin with s3://, because the pods share no directory" }}
{{- end }}
{{- $secret := .Values.existingSecret | default (printf "%s-peers" $name) }}
{{- $hosts := .Values.allowedHosts }}
{{- range $service := list $name (printf "%s-peers" $name) (printf "$(POD_NAME).%s-peers" $name) }}
{{- $qualified := printf "%s.%s" $service $.Release.Namespace }}
{{- $hosts = concat $hosts (list $service $qualified (printf "%s.svc" $qualified) (printf "%s.svc.%s" $qualified $.Values.clusterDomain)) }}
{{- end }}
{{- $peers := list }}
{{- range until (int .Values.replicas) }}
{{- $peers = append $peers (printf "%s-%d.%s:2380" $name . $domain) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "quorate.labels" . | nindent 4 }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ $name }}-peers
  # No pod becomes ready alone, so none may wait for another. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "quorate.selector" . | nindent 8 }}
      annotations: {{- toYaml .Values.podAnnotations | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      enableServiceLinks: false
      imagePullSecrets: {{- toYaml .Values.image.pullSecrets | nindent 8 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: quorate
          image: {{ printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion | toString) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - serve
            # A subdirectory, because the volume's root belongs to another user.
            - --data=/var/lib/quorate/data
            - --secret-file=/etc/quorate/peers/secret
            - --name=$(POD_NAME)
            - --advertise=$(POD_NAME).{{ $domain }}:2380
            - --peers={{ join "," $peers }}
            - --listen-client={{ .Values.listenHost }}:2379
            - --listen-metrics-urls=http://{{ .Values.listenHost }}:2381
            - --allowed-hosts={{ join "," $hosts }}
            {{- if .Values.allowAnonymous }}
            - --allow-anonymous
            {{- end }}
            {{- if .Values.clientTLS.secretName }}
            - --client-tls-cert=/etc/quorate/clients/tls.crt
            - --client-tls-key=/etc/quorate/clients/tls.key
            {{- end }}
            {{- if .Values.clientTLS.requireCertificates }}
            - --client-tls-ca=/etc/quorate/clients/ca.crt
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            {{- if not (or .Values.allowAnonymous .Values.clientTLS.requireCertificates) }}
            - name: QUORATE_ROOT_PASSWORD
              valueFrom:
                secretKeyRef: {name: {{ quote $secret }}, key: root-password}
            # For `kubectl exec POD -- quorate …`.
            - name: QUORATE_USER
              value: root:$(QUORATE_ROOT_PASSWORD)
            {{- end }}
            {{- with $archive.location }}
            - {name: QUORATE_ARCHIVE, value: {{ quote . }}}
            {{- end }}
            {{- if $archive.caSecretName }}
            - {name: AWS_CA_BUNDLE, value: /etc/quorate/archive/ca.crt}
            {{- end }}
          {{- with $archive.secretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380, protocol: UDP}
            - {name: metrics, containerPort: 2381}
          # On this port, /livez passes while the node loads its data, waits for peers or lacks a quorum.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorate}
            - {name: peers, mountPath: /etc/quorate/peers, readOnly: true}
            {{- if .Values.clientTLS.secretName }}
            - {name: clients, mountPath: /etc/quorate/clients, readOnly: true}
            {{- end }}
            {{- if $archive.caSecretName }}
            - {name: archive, mountPath: /etc/quorate/archive, readOnly: true}
            {{- end }}
      volumes:
        - name: peers
          secret:
            secretName: {{ quote $secret }}
            defaultMode: 0440
        {{- with .Values.clientTLS.secretName }}
        - name: clients
          secret:
            secretName: {{ quote . }}
            defaultMode: 0440
        {{- end }}
        {{- with $archive.caSecretName }}
        - name: archive
          secret:
            secretName: {{ quote . }}
            # The Secret may also have the CA's private key.
            items: [{key: ca.crt, path: ca.crt}]
            defaultMode: 0440
        {{- end }}
      nodeSelector: {{- toYaml .Values.nodeSelector | nindent 8 }}
      tolerations: {{- toYaml .Values.tolerations | nindent 8 }}
      affinity:
        {{- if .Values.affinity }}
        {{- toYaml .Values.affinity | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "quorate.selector" . | nindent 20 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
