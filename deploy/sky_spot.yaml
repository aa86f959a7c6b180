# SkyPilot: one spot machine in any cloud, which joins the job of sky_first.yaml. See docs/how_to/clusters.md.
resources:
  accelerators: {L4: 1, A10G: 1, A100: 1}
  use_spot: true
workdir: .
file_mounts: # `workdir` leaves out what git ignores
  ~/job/sft.yaml: sft.yaml
  ~/job/train.txt: train.txt
secrets:
  KVSTORE_SECRET: null
envs:
  FIRST: null
setup: |
  uv venv --allow-existing --python 3.14 ~/gradkv && uv pip install --python ~/gradkv '.[trl]'
run: |
  source ~/gradkv/bin/activate && cd ~/job
  gradkv join "$FIRST" -- trl sft --config sft.yaml
