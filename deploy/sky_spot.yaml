# SkyPilot: one spot machine in any cloud, which joins the job of sky_first.yaml. See docs/how_to/clouds.md.
resources:
  accelerators: {L4: 1, A10G: 1, A100: 1}
  use_spot: true
workdir: .
secrets:
  KVSTORE_SECRET: null
envs:
  FIRST: null
setup: |
  uv venv --allow-existing --python 3.11 ~/gradkv && uv pip install --python ~/gradkv '.[trl]'
run: |
  source ~/gradkv/bin/activate
  gradkv join "$FIRST" -- trl sft --config sft.yaml
