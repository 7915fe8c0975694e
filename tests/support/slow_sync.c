/* A slow or failing disk, by LD_PRELOAD: each fdatasync and fsync first looks into the file that SLOW_SYNC_FILE names.
   It holds "MILLISECONDS [ERRNO]": the call takes that much longer, and fails with that number if one is given.
   The wait ends early when the file is removed. Each such call appends one byte to that file's name with ".marks". */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

#define STEP_MS 100

static void mark(const char *path) {
    char marks[4096];
    snprintf(marks, sizeof marks, "%s.marks", path);
    int file = open(marks, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0666);
    if (file < 0) return;
    if (write(file, ".", 1) < 0) perror(marks);
    close(file);
}

static int disturbed(void) {
    const char *path = getenv("SLOW_SYNC_FILE");
    char text[64] = "";
    int ms = 0, number = 0, file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0) return 0;
    ssize_t length = read(file, text, sizeof text - 1);
    close(file);
    if (length <= 0 || sscanf(text, "%d %d", &ms, &number) < 1) return 0;
    mark(path);
    for (; ms > 0 && access(path, F_OK) == 0; ms -= STEP_MS) {
        struct timespec left = {0, (ms < STEP_MS ? ms : STEP_MS) * 1000000L};
        while (nanosleep(&left, &left) == -1 && errno == EINTR) {}
    }
    return number;
}

static int sync_with(const char *name, int fd) {
    int number = disturbed();
    if (number) {
        errno = number;
        return -1;
    }
    int (*real)(int) = (int (*)(int))dlsym(RTLD_NEXT, name);
    return real(fd);
}

int fdatasync(int fd) { return sync_with("fdatasync", fd); }
int fsync(int fd) { return sync_with("fsync", fd); }
