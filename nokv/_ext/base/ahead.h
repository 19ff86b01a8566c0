/* The thread of prefault.pyx and what it shares with the writer. No function here takes the GIL.
 *
 * The thread populates the pages of the mapped log ahead of the writer, so that the writer's stores cause no page faults. */
#ifndef NOKV_AHEAD_H
#define NOKV_AHEAD_H
#include <pthread.h>
#include <sched.h>
#include <semaphore.h>
#include <stdint.h>
#include <unistd.h>

typedef struct nokv_ahead_map {
    unsigned char* base;                /* NULL if there is no mapping */
    uint64_t capacity;
    uint64_t ready;                     /* the pages before this offset are populated */
    const uint64_t* end;                /* the offset up to which the writer has written; only the writer stores it */
    uint64_t* due;                      /* the writer wakes the thread when it passes this offset; both store it */
} nokv_ahead_map;

typedef struct nokv_ahead {
    pthread_mutex_t lock;               /* guards `map` and `left_behind`; held for one piece of work */
    nokv_ahead_map map;
    uint64_t left_behind;               /* the pages of `map` before this offset have been unmapped */

    /* Guards `next`, `posted`, `before` and `map.base`. It is held only briefly, and is taken after `lock` if both are
     * needed. */
    pthread_mutex_t post;
    /* The writer leaves its next mapping here, because it must not wait until a piece of work is done. */
    nokv_ahead_map next;
    int posted;                         /* `next` holds a mapping that has not yet become `map` */
    uint64_t before;                    /* bytes written to the earlier mappings */

    pthread_t thread;
    sem_t wakes;
    pid_t pid;                          /* 0 if there is no thread; the child of a fork has none either */
    int stop, entering;                 /* `entering` counts the threads that wait for `lock` */
    uint64_t syncs;                     /* counts the syncs of the log */
    void* pool;                         /* the memtables' Pool (arena.pxd), which the thread fills */
} nokv_ahead;

#define nokv_get(place) __atomic_load_n(place, __ATOMIC_ACQUIRE)
#define nokv_set(place, value) __atomic_store_n(place, value, __ATOMIC_RELEASE)
#define nokv_add(place, value) ((void)__atomic_add_fetch(place, value, __ATOMIC_ACQ_REL))

/* Return 1 if the thread exists in this process. */
static inline int nokv_ahead_lives(const nokv_ahead* a) { return a->pid != 0 && a->pid == getpid(); }

/* Start the thread. Return 0 if that fails. */
static inline int nokv_ahead_start(nokv_ahead* a, void* (*run)(void*)) {
    pthread_attr_t attributes;
    int failed;
    if (sem_init(&a->wakes, 0, 0) != 0) return 0;
    pthread_mutex_init(&a->lock, NULL);
    pthread_mutex_init(&a->post, NULL);
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, 256 << 10);
    failed = pthread_create(&a->thread, &attributes, run, a);
    pthread_attr_destroy(&attributes);
    if (failed) {
        pthread_mutex_destroy(&a->lock);
        pthread_mutex_destroy(&a->post);
        sem_destroy(&a->wakes);
        return 0;
    }
    a->pid = getpid();
    return 1;
}

/* Sleep until nokv_ahead_wake is called. The loop retries after a signal. */
static inline void nokv_ahead_wait(nokv_ahead* a) { while (sem_wait(&a->wakes) != 0) {} }
static inline void nokv_ahead_wake(nokv_ahead* a) { (void)sem_post(&a->wakes); }

/* Take `lock` from another thread. The prefault thread releases and retakes it for each piece of work, and with a plain
 * mutex it would win every time. So it yields while `entering` is not zero. */
static inline void nokv_ahead_enter(nokv_ahead* a) {
    nokv_add(&a->entering, 1);
    pthread_mutex_lock(&a->lock);
    nokv_add(&a->entering, -1);
}
static inline int nokv_ahead_try(nokv_ahead* a) { return pthread_mutex_trylock(&a->lock) == 0; }
/* Take `lock` on the prefault thread, after letting the waiting threads go first. */
static inline void nokv_ahead_reenter(nokv_ahead* a) {
    while (nokv_get(&a->entering)) sched_yield();
    pthread_mutex_lock(&a->lock);
}
static inline void nokv_ahead_leave(nokv_ahead* a) { pthread_mutex_unlock(&a->lock); }

/* Post the writer's next mapping, which replaces the current one. */
static inline void nokv_ahead_post(nokv_ahead* a, nokv_ahead_map map) {
    pthread_mutex_lock(&a->post);
    if (a->posted) a->before += nokv_get(a->next.end);
    a->next = map;
    nokv_set(&a->posted, 1);
    pthread_mutex_unlock(&a->post);
}

/* Switch to the mapping that was posted, if there is one. The caller holds `lock`. */
static inline void nokv_ahead_take(nokv_ahead* a) {
    if (!nokv_get(&a->posted)) return;
    pthread_mutex_lock(&a->post);
    if (a->posted) {
        if (a->map.base != NULL) a->before += nokv_get(a->map.end);
        a->map = a->next;
        a->left_behind = 0;
        nokv_set(&a->posted, 0);
    }
    pthread_mutex_unlock(&a->post);
}

/* Return the number of bytes written to all mappings so far. The caller holds `lock`. */
static inline uint64_t nokv_ahead_written(nokv_ahead* a) {
    uint64_t written;
    pthread_mutex_lock(&a->post);
    written = a->before + (a->map.base != NULL ? nokv_get(a->map.end) : 0);
    pthread_mutex_unlock(&a->post);
    return written;
}

/* Ensure that no thread touches the mapping at `base` any more. If it is the current mapping, this waits for the piece
 * of work in progress. */
static inline void nokv_ahead_drop(nokv_ahead* a, const unsigned char* base) {
    int in_use;
    pthread_mutex_lock(&a->post);
    /* A mapping that is only posted can be withdrawn without waiting. */
    if (a->posted && a->next.base == base) {
        a->before += nokv_get(a->next.end);
        nokv_set(&a->posted, 0);
    }
    in_use = a->map.base == base;
    pthread_mutex_unlock(&a->post);
    if (!in_use) return;
    nokv_ahead_enter(a);
    pthread_mutex_lock(&a->post);
    if (a->map.base == base) {          /* otherwise another mapping has replaced it */
        a->before += nokv_get(a->map.end);
        a->map.base = NULL;
    }
    pthread_mutex_unlock(&a->post);
    nokv_ahead_leave(a);
}

/* Stop the thread, and wait until it has ended. */
static inline void nokv_ahead_end(nokv_ahead* a) {
    nokv_set(&a->stop, 1);
    nokv_ahead_wake(a);
    pthread_join(a->thread, NULL);
    pthread_mutex_destroy(&a->lock);
    pthread_mutex_destroy(&a->post);
    sem_destroy(&a->wakes);
    a->pid = 0;
}
#endif
