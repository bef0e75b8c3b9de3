/* Changes a file through one shared mapping for each byte of input, and then prints an empty line. */
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

int main(int count, char **arguments) {
    int file = count == 2 ? open(arguments[1], O_RDWR | O_CREAT, 0644) : -1;
    if (ftruncate(file, 4096) != 0) return 1;
    volatile long *counter = mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    for (char byte; read(0, &byte, 1) == 1;) {
        ++*counter;
        if (write(1, "\n", 1) != 1) return 1;
    }
    return 0;
}
