/* 16-bit floats as bits of 32-bit ones: rounded to nearest even, as every processor does it. */
#ifndef MT_HALVES_H
#define MT_HALVES_H

#include <stdint.h>
#include <string.h>

#define MT_INLINE static inline __attribute__((always_inline, unused))

MT_INLINE float float_of(uint32_t bits)
{
    float value;
    memcpy(&value, &bits, sizeof value);
    return value;
}

MT_INLINE uint32_t bits_of(float value)
{
    uint32_t bits;
    memcpy(&bits, &value, sizeof bits);
    return bits;
}

/* A half's exponent is 112 below a float's: shift it into place and scale; subnormals too. */
MT_INLINE float widen_one(uint16_t half)
{
    uint32_t magnitude = half & 0x7fffu, sign = (uint32_t)(half & 0x8000u) << 16;
    uint32_t bits = bits_of(float_of(magnitude << 13) * 0x1p112f);
    if (magnitude >= 0x7c00) bits |= 0x7f800000; /* infinity and NaN */
    return float_of(bits | sign);
}

/* Round to nearest even. Above 65519 it is infinity; below 2^-14 the addition of 0.5, whose last
 * bit is a subnormal half's, does the rounding. */
MT_INLINE uint16_t narrow_one(float value)
{
    uint32_t bits = bits_of(value), magnitude = bits & 0x7fffffff, half;
    uint32_t normal = (magnitude - (112u << 23) + 0xfff + ((magnitude >> 13) & 1)) >> 13;
    uint32_t tiny = bits_of(float_of(magnitude) + 0.5f) - 0x3f000000;
    half = magnitude < 0x38800000 ? tiny : normal;
    if (magnitude >= 0x477ff000) half = 0x7c00;
    if (magnitude > 0x7f800000) half = 0x7e00;
    return (uint16_t)(half | (bits >> 16 & 0x8000));
}

MT_INLINE float float_of_bf16(uint16_t half) { return float_of((uint32_t)half << 16); }

/* Rounds to nearest even; a NaN stays one. */
MT_INLINE uint16_t bf16_of(float value)
{
    uint32_t bits = bits_of(value), rounded = (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
    return (uint16_t)((bits & 0x7fffffff) > 0x7f800000 ? 0x7fc0 : rounded);
}

#endif
