# SkyPilot: the small on-demand machine at which the spot machines meet. See docs/how_to/clusters.md.
resources:
  cpus: 4+
  memory: 16+
  ports: 9091
workdir: .
secrets:
  KVSTORE_SECRET: null
envs:
  KVSTORE_JOIN_TIMEOUT: 6h # for the first spot machine, and whenever all are gone
setup: |
  uv venv --allow-existing --python 3.14 ~/gradkv && uv pip install --python ~/gradkv .
run: |
  ~/gradkv/bin/gradkv launch --local-steps -n 1 --remote-workers 1 --max-workers 8 --port 9091 --no-token \
    --checkpoint-dir ~/saved -- trl sft --config sft.yaml
