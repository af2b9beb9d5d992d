"""The parts that `LeanDiLoCo` adds to the round of `OneBitDiLoCo`."""
