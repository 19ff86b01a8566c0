/* Keeps only one page of a mapping writable, as a btrfs does that has room for one dirty page. */
#include <signal.h>
#include <stdint.h>
#include <sys/mman.h>
#include <unistd.h>

static char* base;
static size_t size, page;
int faults;

static void on_fault(int number, siginfo_t* info, void* context) {
    if (++faults > 20000) _exit(3);
    mprotect(base, size, PROT_READ);
    mprotect((void*)((uintptr_t)info->si_addr / page * page), page, PROT_READ | PROT_WRITE);
}

void restrict_mapping(char* start, size_t length) {
    struct sigaction action = {.sa_sigaction = on_fault, .sa_flags = SA_SIGINFO};
    base = start;
    size = length;
    page = (size_t)sysconf(_SC_PAGESIZE);
    sigaction(SIGSEGV, &action, 0);
    mprotect(base, size, PROT_READ);
}
