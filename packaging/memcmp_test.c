// Tests memcmp.c at each length, alignment and position of the first difference. Compile it with
// -fsanitize=address, which detects a read beyond the end.
#undef NDEBUG
#include <assert.h>
#include <stdlib.h>

#include "memcmp.c"

static void check(unsigned char *low, unsigned char *high, size_t bytes) {
    // Later bytes have the opposite order, and must not affect the result.
    for (size_t i = 0; i < bytes; i++) {
        low[i] = 0xff;
        high[i] = 0;
    }
    for (size_t first = 0; first < bytes; first++) {
        low[first] = 0x7f;
        high[first] = 0x80;
        assert(memcmp(low, high, bytes) < 0);
        assert(memcmp(high, low, bytes) > 0);
        assert(bcmp(low, high, bytes) != 0);
        assert(memcmp(low, high, first) == 0);
        low[first] = high[first] = first;
    }
    assert(bcmp(low, high, bytes) == 0);
}

int main(void) {
    for (size_t bytes = 1; bytes <= 80; bytes++) {
        for (size_t offset = 0; offset < 8; offset++) {
            unsigned char *low = malloc(offset + bytes);
            unsigned char *high = malloc(bytes);
            check(low + offset, high, bytes);
            free(low);
            free(high);
        }
    }
}
