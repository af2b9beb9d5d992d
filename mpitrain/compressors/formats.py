"""The constants of the block formats, which the codecs share with their Triton kernels.

`quantizers`, `log_blocks`, `sign_bits` and `int8_blocks` describe the formats. The C kernels in
native/ have their own copies of the sizes and rules.
"""

from enum import IntEnum

BLOCK = 256  # values per scale, and per program of a Triton kernel

GROUPS = 8  # per block of `sign_bits`
GROUP = BLOCK // GROUPS  # values per group

# The factor of the mean magnitude in `Int1`. It keeps the norm of normally distributed values.
# The mean magnitude has the least error, but leaves a third of each value for later rounds, and
# momentum amplifies such a lag.
INT1_GAIN = 1.25

# Of a scale of `int8_blocks`, with float32's bias. Products with it must not become denormal.
MIN_EXPONENT = 27

# Of `log_blocks`, which defines a value's depth in its block.
OCTAVE = 128  # the depth of half the largest magnitude
LOST_DEPTH = 8 * OCTAVE - 4  # even levels of 8 bits round only deeper values to zero
SMALL_DEPTH = 10 * OCTAVE  # deeper values are small
MAX_DEPTH = 24 * OCTAVE  # deeper ones are not counted: they may be the rounding error of a sum
MIN_EXCESS = 40 * OCTAVE  # of a block; normally distributed values have 1 octave on average
MIN_LOST = BLOCK // 2  # values of a block
MARGINS = {8: 4 * OCTAVE, 4: OCTAVE // 2}  # by bit width: from the mean small value to level 1
MIN_TOP = 30 * OCTAVE  # with less, a level could be denormal
MAX_TOP = 255 * OCTAVE - 1  # the largest that is finite


class Rule(IntEnum):
    """How a block quantizer chooses the scale of a block. The values match native/blocks.c."""

    LARGEST = 0  # the largest magnitude maps to the largest integer
    LENGTH = 1  # the L2 norm maps to the largest integer
    AVERAGE = 2  # the mean magnitude of the nonzero values; the integers are signs
    ONE = 3  # 1; the integers are signs
    ADAPTIVE = 4  # as LARGEST, but a block with many small values has the levels of `log_blocks`
