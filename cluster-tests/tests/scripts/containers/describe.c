// Usage: describe DIRECTORY
// Prints a line for everything below the directory, with all its attributes. A file also gets two checksums: one through mmap,
// which comes first, and one through read. If anything fails, the line has only the path and the error.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/xattr.h>
#include <unistd.h>

static const uint64_t FNV_OFFSET = 0xcbf29ce484222325;

static uint64_t checksum(uint64_t sum, const unsigned char *bytes, size_t length) {
    for (size_t i = 0; i < length; i++) sum = (sum ^ bytes[i]) * 0x100000001b3;
    return sum;
}

static int sum_content(const char *path, size_t size, uint64_t *mapped, uint64_t *copied) {
    static unsigned char buffer[1 << 16];
    int file = open(path, O_RDONLY);
    if (file < 0) return -1;
    if (size > 0) {
        unsigned char *bytes = mmap(NULL, size, PROT_READ, MAP_SHARED, file, 0);
        if (bytes == MAP_FAILED) return -1;
        *mapped = checksum(FNV_OFFSET, bytes, size);
        munmap(bytes, size);
    }
    ssize_t count;
    while ((count = read(file, buffer, sizeof buffer)) > 0) *copied = checksum(*copied, buffer, count);
    return count < 0 ? -1 : close(file);
}

// The sum does not depend on the order of the attributes.
static int sum_attributes(const char *path, uint64_t *sum) {
    static char names[1 << 16];
    static unsigned char value[1 << 16];
    ssize_t length = llistxattr(path, names, sizeof names);
    for (char *name = names; name < names + length; name += strlen(name) + 1) {
        ssize_t size = lgetxattr(path, name, value, sizeof value);
        if (size < 0) return -1;
        *sum += checksum(checksum(FNV_OFFSET, (unsigned char *)name, strlen(name)), value, size);
    }
    return length < 0 ? -1 : 0;
}

static int describe(const char *path, const struct stat *status, int kind, struct FTW *place) {
    (void)place;
    char target[4096] = "";
    uint64_t mapped = FNV_OFFSET, copied = FNV_OFFSET, attributes = 0;
    if (kind == FTW_NS || kind == FTW_DNR || sum_attributes(path, &attributes) < 0 ||
        (S_ISREG(status->st_mode) && sum_content(path, status->st_size, &mapped, &copied) < 0) ||
        (S_ISLNK(status->st_mode) && readlink(path, target, sizeof target - 1) < 0)) {
        printf("%s: %s\n", path, strerror(errno));
        return 0;
    }
    // The size and the link count of a directory depend on the file system.
    int is_directory = S_ISDIR(status->st_mode);
    printf("%s %o %u:%u size=%ld links=%ld time=%ld.%09ld attributes=%lx mmap=%lx read=%lx %s\n", path, status->st_mode,
           status->st_uid, status->st_gid, is_directory ? 0 : status->st_size, is_directory ? 0 : (long)status->st_nlink,
           status->st_mtim.tv_sec, status->st_mtim.tv_nsec, attributes, mapped, copied, target);
    return 0;
}

int main(int count, char **arguments) { return count != 2 || nftw(arguments[1], describe, 64, FTW_PHYS) != 0; }
