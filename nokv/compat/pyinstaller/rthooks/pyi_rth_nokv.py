"""Runs the helper of a shared directory instead of the frozen program, if engine/shared/launch.py asks for that."""

import sys

if sys.argv[1:2] == ["nokv helper"]:
    from nokv.engine.shared.helper import main

    main(int(sys.argv[2]), sys.argv[3])

vars(sys)["_nokv_can_be_helper"] = True
