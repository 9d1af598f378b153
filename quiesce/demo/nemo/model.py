"""An alias of the scripted model, for `python -m quiesce.demo.nemo.model --port N`.

This name is retained because it was released.
"""

from __future__ import annotations

from quiesce.demo.scripted import main

if __name__ == "__main__":
    main()
