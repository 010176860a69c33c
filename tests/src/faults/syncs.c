// Delays each sync by one millisecond for every byte of the file that SLOW_SYNCS names.
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int delayed(long call, int fd) {
    struct stat control;
    if (stat(getenv("SLOW_SYNCS"), &control) == 0) usleep(1000 * control.st_size);
    return syscall(call, fd);
}

int fsync(int fd) { return delayed(SYS_fsync, fd); }
int fdatasync(int fd) { return delayed(SYS_fdatasync, fd); }
