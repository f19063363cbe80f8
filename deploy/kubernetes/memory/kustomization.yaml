# Nodes with data in memory. The small volume holds only the identity of the cluster. If all pods stop at once, they
# do not create a second cluster, but wait for `crema recover --accept-data-loss`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../base
patches:
  - patch: |-
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: crema
      spec:
        template:
          spec:
            terminationGracePeriodSeconds: 86400
            containers:
              - name: crema
                env:
                  - name: CREMA_DATA_DIR
                    $patch: delete
                  - name: CREMA_EPHEMERAL
                    value: "true"
                  - name: CREMA_STATE_DIR
                    value: /var/lib/crema/state
  - target:
      kind: StatefulSet
      name: crema
    patch: |-
      - op: replace
        path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage
        value: 64Mi
