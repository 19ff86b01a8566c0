/* The SIGBUS handler, and the record of mapped pages that the disk could not read or write. See guard.pyx.
 *
 * Touching such a page would end the process. The handler maps a page of zeros in its place and records the page as "lost".
 * Code that has used a mapping asks afterwards whether its bytes were lost, and raises an ordinary error if so. */
#ifndef NOKV_GUARD_H
#define NOKV_GUARD_H
#include <errno.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#if !defined(MAP_ANONYMOUS)
#define MAP_ANONYMOUS MAP_ANON
#endif

enum {
    NOKV_LOST_RANGES = 4,               /* lost ranges kept for one mapping; more are joined to the nearest */
    /* After this many faults on a page that has been replaced, the cause must be something else. */
    NOKV_REPEATS_MAX = 10000,
    NOKV_LEVELS = 8                     /* how often ours can move in front of a handler installed later */
};

typedef struct nokv_range { uintptr_t start, end; } nokv_range;

/* One guarded mapping. It is in the doubly linked list `nokv_maps`, and after its first loss also in `nokv_lost`. */
typedef struct nokv_guarded {
    struct nokv_guarded *next, *before, *next_lost;
    uintptr_t start, end;
    int writable;
    int lost_count;
    nokv_range lost[NOKV_LOST_RANGES];
    uintptr_t last_page;                /* of the last fault, */
    int repeats;                        /* and how often in a row it has faulted again */
    char path[];
} nokv_guarded;

static nokv_guarded* nokv_maps;         /* all guarded mappings */
static nokv_guarded* nokv_lost;         /* the mappings that have lost a page */
static int nokv_lost_maps;              /* the length of `nokv_lost`; read without the lock */
/* The spin lock for the variables above. Its holder touches no guarded page, so the handler may wait for it. */
static int nokv_guard_taken;
static uintptr_t nokv_page_size;

static void nokv_guard_lock(void) { while (__atomic_exchange_n(&nokv_guard_taken, 1, __ATOMIC_ACQUIRE)) sched_yield(); }
static void nokv_guard_unlock(void) { __atomic_store_n(&nokv_guard_taken, 0, __ATOMIC_RELEASE); }

/* Record a lost range. It is joined to the nearest one if the two touch, or if there is no room for another, so sound
 * pages may count as lost but never the reverse. The caller holds the lock. */
static void nokv_note_lost(nokv_guarded* map, uintptr_t start, uintptr_t end) {
    uintptr_t distance, nearest = UINTPTR_MAX;
    nokv_range* range;
    int i, best = -1;
    for (i = 0; i < map->lost_count; i++) {
        range = &map->lost[i];
        /* The gap between the two ranges, or 0 if they touch or overlap. */
        distance = start > range->end ? start - range->end : range->start > end ? range->start - end : 0;
        if (distance < nearest) {
            nearest = distance;
            best = i;
        }
    }
    if (best < 0 || (nearest > 0 && map->lost_count < NOKV_LOST_RANGES)) {
        map->lost[map->lost_count].start = start;
        map->lost[map->lost_count].end = end;
        if (map->lost_count++ == 0) {
            map->next_lost = nokv_lost;
            nokv_lost = map;
            __atomic_add_fetch(&nokv_lost_maps, 1, __ATOMIC_ACQ_REL);
        }
        return;
    }
    range = &map->lost[best];
    if (start < range->start) range->start = start;
    if (end > range->end) range->end = end;
}

/* Replace a page of a guarded mapping with an empty one, and return 1 on success. This runs in the signal handler. The
 * loss is recorded first, so a thread that sees the empty page also finds the record.
 *
 * A writable mapping loses all later pages too, and at a second fault the earlier ones. Its writer gives the file up anyway,
 * and a full btrfs commits a transaction for each page that it refuses, which writes 50 times the page's size. */
static int nokv_replace_page(uintptr_t address) {
    uintptr_t page = address & ~(nokv_page_size - 1);
    uintptr_t start = page, end = page + nokv_page_size;
    nokv_guarded* map;
    int writable = 0, ours = 0;
    void* fresh;
    nokv_guard_lock();
    for (map = nokv_maps; map != NULL; map = map->next)
        if (address >= map->start && address < map->end) break;
    if (map != NULL) {
        map->repeats = map->last_page == page ? map->repeats + 1 : 0;
        map->last_page = page;
        ours = map->repeats < NOKV_REPEATS_MAX;
        writable = map->writable;
        if (writable) end = map->end;
        if (writable && map->lost_count) start = map->start;
        if (ours) nokv_note_lost(map, start, end);
    }
    nokv_guard_unlock();
    if (!ours) return 0;
    fresh = mmap((void*)start, end - start, writable ? PROT_READ | PROT_WRITE : PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
    return fresh != MAP_FAILED;
}

/* A "level" is one installation of our handler, in front of one earlier action. Each level has its own handler function.
 * A foreign handler that chains to its predecessor therefore reaches exactly the level that it replaced, and no handler is
 * called twice. */
static struct sigaction nokv_before[NOKV_LEVELS];   /* by level: the action that our handler replaced */
static int nokv_levels;                             /* the number of levels in use */

/* Handle a fault in a guarded mapping, and pass any other SIGBUS on as if we were not installed. `sent` means that a
 * process has sent the signal. Unlike a fault, such a signal does not repeat when the handler returns. */
static void nokv_on_bus(int level, int number, siginfo_t* info, void* context) {
    int saved = errno, sent = info->si_code <= 0;
    struct sigaction* before = &nokv_before[level];
    if (!sent && nokv_replace_page((uintptr_t)info->si_addr)) {
        errno = saved;
        return;
    }
    /* Call the earlier handler if there is one. Otherwise end the process, unless a sent signal was being ignored. A
     * fault cannot be ignored. */
    if (before->sa_flags & SA_SIGINFO) before->sa_sigaction(number, info, context);
    else if (before->sa_handler != SIG_DFL && before->sa_handler != SIG_IGN) before->sa_handler(number);
    else if (!sent || before->sa_handler == SIG_DFL) {
        struct sigaction standard;      /* the default action ends the process when the fault repeats */
        memset(&standard, 0, sizeof standard);
        standard.sa_handler = SIG_DFL;
        sigemptyset(&standard.sa_mask);
        (void)sigaction(number, &standard, NULL);
        if (sent) (void)raise(number);
    }
    errno = saved;
}

#define NOKV_LEVEL(n) static void nokv_on_bus_##n(int s, siginfo_t* i, void* c) { nokv_on_bus(n, s, i, c); }
NOKV_LEVEL(0) NOKV_LEVEL(1) NOKV_LEVEL(2) NOKV_LEVEL(3) NOKV_LEVEL(4) NOKV_LEVEL(5) NOKV_LEVEL(6) NOKV_LEVEL(7)
static void (*const nokv_handlers[NOKV_LEVELS])(int, siginfo_t*, void*) = {
    nokv_on_bus_0, nokv_on_bus_1, nokv_on_bus_2, nokv_on_bus_3, nokv_on_bus_4, nokv_on_bus_5, nokv_on_bus_6, nokv_on_bus_7
};

static int nokv_same_handler(const struct sigaction* a, const struct sigaction* b) {
    if ((a->sa_flags ^ b->sa_flags) & SA_SIGINFO) return 0;
    return a->sa_flags & SA_SIGINFO ? a->sa_sigaction == b->sa_sigaction : a->sa_handler == b->sa_handler;
}

/* Put our handler in front of any that was installed since the last call. The caller holds the GIL. */
static void nokv_guard_install(void) {
    struct sigaction now, ours;
    int i, level = nokv_levels;
    if (sigaction(SIGBUS, NULL, &now) != 0) return;

    /* Do nothing if one of ours is in front. Otherwise reuse the level that replaced the same action before, or take
     * a new one. */
    for (i = 0; i < nokv_levels; i++) {
        if (now.sa_flags & SA_SIGINFO && now.sa_sigaction == nokv_handlers[i]) return;
        if (level == nokv_levels && nokv_same_handler(&now, &nokv_before[i])) level = i;
    }
    if (level == NOKV_LEVELS) return;   /* all levels are taken, so the foreign handler stays in front */
    nokv_before[level] = now;
    if (level == nokv_levels) nokv_levels++;
    memset(&ours, 0, sizeof ours);
    ours.sa_sigaction = nokv_handlers[level];
    ours.sa_flags = SA_SIGINFO | SA_ONSTACK | SA_RESTART;
    sigemptyset(&ours.sa_mask);
    (void)sigaction(SIGBUS, &ours, NULL);
}

/* Call this once. A fork takes the lock first, so that the child never inherits it locked. */
static void nokv_guard_start(void) {
    nokv_page_size = (uintptr_t)sysconf(_SC_PAGESIZE);
    (void)pthread_atfork(nokv_guard_lock, nokv_guard_unlock, nokv_guard_unlock);
}

/* Start guarding a mapping. Return NULL if there is no memory. */
static nokv_guarded* nokv_guard(void* base, size_t size, int writable, const char* path) {
    size_t length = strlen(path) + 1;
    nokv_guarded* map = (nokv_guarded*)calloc(1, sizeof *map + length);
    if (map == NULL) return NULL;
    map->start = (uintptr_t)base;
    map->end = map->start + ((size + nokv_page_size - 1) & ~(nokv_page_size - 1));
    map->writable = writable;
    memcpy(map->path, path, length);
    nokv_guard_lock();
    map->next = nokv_maps;
    if (nokv_maps != NULL) nokv_maps->before = map;
    nokv_maps = map;
    nokv_guard_unlock();
    return map;
}

/* Stop guarding a mapping. Call this before it is unmapped. */
static void nokv_unguard(nokv_guarded* map) {
    nokv_guarded** place;
    if (map == NULL) return;
    nokv_guard_lock();
    if (map->before != NULL) map->before->next = map->next;
    else nokv_maps = map->next;
    if (map->next != NULL) map->next->before = map->before;
    if (map->lost_count) {
        for (place = &nokv_lost; *place != map; place = &(*place)->next_lost) {}
        *place = map->next_lost;
        __atomic_sub_fetch(&nokv_lost_maps, 1, __ATOMIC_ACQ_REL);
    }
    nokv_guard_unlock();
    free(map);
}

/* Return the file offset of the first lost byte among these, or -1 if none is lost. Copy the file's name to `path` if
 * `room` is not zero. */
static int64_t nokv_find_lost(const void* data, size_t size, char* path, size_t room) {
    uintptr_t start = (uintptr_t)data, end = start + size, first = UINTPTR_MAX;
    nokv_guarded *map, *found = NULL;
    int64_t offset = -1;
    int i;
    if (size == 0) return -1;
    nokv_guard_lock();
    for (map = nokv_lost; map != NULL; map = map->next_lost)
        for (i = 0; i < map->lost_count; i++)
            if (map->lost[i].start < end && map->lost[i].end > start && map->lost[i].start < first) {
                first = map->lost[i].start;
                found = map;
            }
    if (found != NULL) {
        offset = (int64_t)((first > start ? first : start) - found->start);
        if (room) {
            strncpy(path, found->path, room - 1);
            path[room - 1] = 0;
        }
    }
    nokv_guard_unlock();
    return offset;
}
#endif
