"""The constants of the block formats, which the codecs share with their Triton kernels.

`quantizers`, `sign_bits` and `int8_blocks` describe the formats. The C kernels in native/ have
their own copies of the sizes and rules.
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


class Rule(IntEnum):
    """How a block quantizer chooses the scale of a block. The values match native/blocks.c."""

    LARGEST = 0  # the largest magnitude maps to the largest integer
    LENGTH = 1  # the L2 norm maps to the largest integer
    AVERAGE = 2  # the mean magnitude of the nonzero values; the integers are signs
    ONE = 3  # 1; the integers are signs
