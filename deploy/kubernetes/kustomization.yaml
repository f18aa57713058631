apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - raftcache.yaml
images:
  # Put your registry into newName.
  - name: raftcache
    newName: raftcache
