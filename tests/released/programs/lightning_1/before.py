# torchrun --nproc-per-node 2 train.py
from tests.released import lightning_checks

lightning_checks.prepare(PYTHON)
