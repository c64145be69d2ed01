// Preloaded into an agent, stops it just before a change below the directory $TRAP_DIR.
//
// The file $TRAP_COUNTER holds an int. If that is positive, each change decrements it, and the one that
// reaches 0 is not made. Writes within redb's file are left to the crash tests of overlay-raft.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

static int *counter;
static const char *dir;

__attribute__((constructor)) static void init(void) {
    int fd = open(getenv("TRAP_COUNTER"), O_RDWR);
    dir = getenv("TRAP_DIR");
    counter = mmap(NULL, sizeof *counter, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
}

static void step(const char *path) {
    if (!counter || *counter <= 0 || strncmp(path, dir, strlen(dir)) != 0)
        return;
    if (__sync_sub_and_fetch(counter, 1) == 0) {
        kill(getpid(), SIGSTOP);
        for (;;)
            pause();
    }
}

static void step_at(int fd) {
    char link[32], path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (counter && *counter > 0 && readlink(link, path, sizeof path - 1) > 0)
        step(path);
}

#define NEXT(name) ((__typeof__(name) *)dlsym(RTLD_NEXT, #name))

ssize_t write(int fd, const void *data, size_t size) {
    step_at(fd);
    return NEXT(write)(fd, data, size);
}

int mkdir(const char *path, mode_t mode) {
    if (access(path, F_OK) != 0)
        step(path);
    return NEXT(mkdir)(path, mode);
}

int rename(const char *from, const char *to) {
    if (access(from, F_OK) == 0)
        step(from);
    return NEXT(rename)(from, to);
}

int unlink(const char *path) {
    if (access(path, F_OK) == 0)
        step(path);
    return NEXT(unlink)(path);
}

int unlinkat(int fd, const char *path, int flags) {
    fd == AT_FDCWD ? step(path) : step_at(fd);
    return NEXT(unlinkat)(fd, path, flags);
}
