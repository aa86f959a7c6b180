from tests.released import lightning_checks

lightning_checks.prepare(PYTHON)
