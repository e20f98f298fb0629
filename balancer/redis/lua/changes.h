/*
 * Changes of Lua 5.1.5 that bound the time between two checks of a script's budget. lua.h includes this file, and each source file of
 * Lua defines its own name before that. The tests in src/script/sandbox_tests.rs fail if a change has no effect.
 *
 * The budget is checked by a hook after a number of instructions. An instruction that takes long counts as several.
 */

#include <stdint.h>
#include <stdlib.h>
#include <string.h>

/* Brings the hook forward by `count` instructions. It is called when its counter reaches 0. */
#define shkv_count(L, count) \
  ((void)((L)->hookcount = (size_t)(L)->hookcount > (size_t)(count) ? (L)->hookcount - (int)(count) : 1))

#if defined(ldo_c)
/* Runs before each call of a C function, which may loop over a whole table or string. */
#define lua_unlock(L) shkv_count(L, 20)
#define lua_lock(L) ((void)0)
#endif

#if defined(lobject_c)
/* A string of more than 4,096 bytes is no number. strtod would read all of it for each arithmetic instruction. */
#undef lua_str2number
#define lua_str2number(text, end) (strnlen(text, 4097) > 4096 ? (*(end) = (char *)(text), 0.0) : strtod(text, end))
#endif

#if defined(lvm_c)
static int shkv_compare(const char *left, size_t left_bytes, const char *right, size_t right_bytes) {
  int order = memcmp(left, right, left_bytes < right_bytes ? left_bytes : right_bytes);
  return order != 0 ? order : (left_bytes > right_bytes) - (left_bytes < right_bytes);
}

/* l_strcmp calls strcoll once for each zero byte. This makes it return at the first call, with the order of the locale "C". */
#undef strcoll
#define strcoll(left, right) 0; return shkv_compare(left, ll, right, lr)
#endif

#if defined(lstring_c)
/*
 * Hashes all bytes of a string. Lua samples 32 of them, so that interning similar strings takes quadratic time. Short strings get the
 * same hash as in Redis, which gives tables the same order.
 */
static unsigned int shkv_hash(const char *text, size_t bytes) {
  unsigned int hash = (unsigned int)bytes;
  uint64_t mixed = 0;
  while (bytes > 256) {
    uint64_t word;
    bytes -= sizeof word;
    memcpy(&word, text + bytes, sizeof word);
    mixed = (mixed ^ word) * UINT64_C(0x9e3779b97f4a7c15);
    mixed ^= mixed >> 32;
  }
  hash ^= (unsigned int)mixed;
  while (bytes > 0) hash ^= (hash << 5) + (hash >> 2) + (unsigned char)text[--bytes];
  return hash;
}

/* luaS_newlstr occurs twice: in its declaration, which stays, and in its definition, which is renamed and preceded by ours. */
#define shkv_join(a, b) a##b
#define shkv_occurrence(number) shkv_join(shkv_newlstr_, number)
#define luaS_newlstr(state, text, bytes) shkv_occurrence(__COUNTER__)(state, text, bytes)
#define shkv_newlstr_0(state, text, bytes) (luaS_newlstr)(state, text, bytes)
#define shkv_newlstr_1(state, text, bytes)                                           \
  (luaS_newlstr)(state, text, bytes) {                                               \
    unsigned int hash = shkv_hash(str, l);                                           \
    GCObject *other = G(L)->strt.hash[lmod(hash, G(L)->strt.size)];                  \
    if (l >= 256) shkv_count(L, l / 256);                                            \
    while (other != NULL && (other->ts.tsv.hash != hash || other->ts.tsv.len != l || \
                             memcmp(str, getstr(&other->ts), l) != 0))               \
      other = other->gch.next;                                                       \
    if (other == NULL) return newlstr(L, str, l, hash);                              \
    if (isdead(G(L), other)) changewhite(other);                                     \
    return &other->ts;                                                               \
  }                                                                                  \
  static TString *shkv_unused_newlstr(state, text, bytes)
#endif
