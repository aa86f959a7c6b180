"""How Sphinx makes the site of this folder: run `scripts/docs`."""

from __future__ import annotations

import gc
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from docs.site.reference import stand_in  # noqa: E402
from kvstore import __version__  # noqa: E402

stand_in("torch", "torch.distributed", "torch.futures", "torch.optim", "torch.optim.optimizer", "torch.torch_version")
stand_in("torch.multiprocessing.reductions", "torch.nn", "torch.nn.parallel", "torch.nn.parallel.distributed")
stand_in("torch.optim.lr_scheduler", "torch.optim.swa_utils")
stand_in("torch.profiler", "torch.utils.data", "torch.utils.hooks", "torch.utils.weak")
stand_in("lightning", "lightning.pytorch")
stand_in("transformers", "transformers.trainer", "jax", "jax.numpy")
stand_in("ray", "ray.exceptions", "ray.train", "ray.train.backend", "ray.util.scheduling_strategies")

gc.set_threshold(100_000)  # with the default, collecting garbage takes over a quarter of a build

project = "gradkv"
author = "the authors of gradkv"
copyright = "the authors of gradkv, Apache-2.0"
release = version = __version__

extensions = [
    "myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "sphinx.ext.linkcode", "sphinx_click",
    "sphinx_copybutton", "docs.site.blocks", "docs.site.links", "docs.site.reference",
]  # fmt: skip
nitpicky = True
suppress_warnings = ["ref.python"]  # `type` in a docstring may be that of several classes
nitpick_ignore_regex = [
    ("py:obj", ".*"),  # `text` in a docstring is a link where it names something, and else plain code
    ("py:class", ".*"),  # types in signatures, many of other libraries
]

smartquotes = False  # -- stays what it is
myst_heading_anchors = 4
default_role = "py:obj"
add_module_names = False
autodoc_member_order = "bysource"
python_use_unqualified_type_names = True

html_theme = "furo"
html_title = "gradkv"
html_static_path = ["_static"]
html_css_files = ["style.css"]
html_copy_source = False
html_show_sphinx = False
pygments_style = "tango"
pygments_dark_style = "github-dark"
