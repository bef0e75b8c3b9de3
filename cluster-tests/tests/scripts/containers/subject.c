// Gets into the state that its first argument names, creates /tmp/ready, and waits. See programs.sh.
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/inotify.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

static void ready(void) { close(creat("/tmp/ready", 0644)); }

static void *open_own_status(void *unused) {
    if (open("/proc/thread-self/status", O_RDONLY) >= 0) ready();
    pause();
    return unused;
}

// Returns 0 if a private mapping of a memfd, and more memory than a pipe holds, are unchanged when /tmp/go is opened.
static int hold_mappings(void) {
    const size_t size = 4 << 20;
    char *heap = malloc(size);
    int file = memfd_create("mapped", 0);
    memset(heap, 7, size);
    if (write(file, heap, size) != (ssize_t)size) return 1;
    char *mapped = mmap(NULL, size, PROT_READ, MAP_PRIVATE, file, 0);
    if (mapped == MAP_FAILED) return 1;
    ready();
    return open("/tmp/go", O_RDONLY) < 0 || mapped[size - 1] != 7 || memcmp(heap, mapped, size);
}

int main(int count, char **arguments) {
    const char *state = count > 1 ? arguments[1] : "";
    if (!strcmp(state, "watch")) {
        // Exits with 0 when the attributes of the file change. With a third argument, it watches a link itself.
        struct inotify_event event;
        int events = inotify_init();
        if (inotify_add_watch(events, arguments[2], IN_ATTRIB | (count > 3 ? IN_DONT_FOLLOW : 0)) < 0) return 1;
        ready();
        return read(events, &event, sizeof event) <= 0;
    } else if (!strcmp(state, "memfd")) {
        return hold_mappings();
    } else if (!strcmp(state, "reserve")) {
        // As some garbage collectors do, it reserves more addresses than the host has memory.
        if (mmap(NULL, 1L << 43, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0) == MAP_FAILED) return 1;
        return hold_mappings();
    } else if (!strcmp(state, "adopt")) {
        if (prctl(PR_SET_CHILD_SUBREAPER, 1) || system("setsid sh -c 'sleep 1000 &'")) return 1;
        ready();
    } else if (!strcmp(state, "thread")) {
        pthread_t thread;
        if (pthread_create(&thread, NULL, open_own_status, NULL)) return 1;
    } else if (!strcmp(state, "socket")) {
        struct sockaddr_un address = {AF_UNIX, "/tmp/socket"};
        int listener = socket(AF_UNIX, SOCK_STREAM, 0);
        if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 1)) return 1;
        if (rename(address.sun_path, "/tmp/moved")) return 1;
        ready();
    }
    return pause();
}
