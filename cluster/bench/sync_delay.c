// Replaces the C library's sync functions with ones that first wait for DELAY_NS nanoseconds. See sync_delay.rs.

#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int sync_after_delay(long call, int file) {
    struct timespec remaining = {.tv_sec = DELAY_NS / 1000000000, .tv_nsec = DELAY_NS % 1000000000};

    // PostgreSQL's processes signal each other often, which must not shorten the delay.
    while (nanosleep(&remaining, &remaining) != 0 && errno == EINTR) {
    }
    return (int)syscall(call, file);
}

int fsync(int file) { return sync_after_delay(SYS_fsync, file); }

int fdatasync(int file) { return sync_after_delay(SYS_fdatasync, file); }
