// memcmp and bcmp for the static binaries. Those that Zig links compare one byte at a time, and every lookup of a key
// calls them.
#include <stddef.h>
#include <stdint.h>

_Static_assert(__BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__, "compare_words needs a little-endian target");

// Compares the eight bytes at two addresses, which need not be aligned.
static inline int compare_words(const unsigned char *left, const unsigned char *right) {
    uint64_t a, b;
    __builtin_memcpy(&a, left, 8);
    __builtin_memcpy(&b, right, 8);
    if (a == b) return 0;
    return __builtin_bswap64(a) < __builtin_bswap64(b) ? -1 : 1;
}

int memcmp(const void *left, const void *right, size_t bytes) {
    const unsigned char *a = left, *b = right;
    if (bytes < 8) {
        for (size_t i = 0; i < bytes; i++) {
            if (a[i] != b[i]) return a[i] - b[i];
        }
        return 0;
    }
    size_t last = bytes - 8;
    for (size_t i = 0; i < last; i += 8) {
        int order = compare_words(a + i, b + i);
        if (order != 0) return order;
    }
    // The last word may overlap bytes that are known to be equal. Nothing beyond the end is read.
    return compare_words(a + last, b + last);
}

int bcmp(const void *left, const void *right, size_t bytes) __attribute__((alias("memcmp")));
