// Runs a command whose calls of fsync and fdatasync wait. slow_disk.py builds and controls it.
//
//     slow_disk FILE COMMAND...
//
// FILE contains the delay in seconds, as a binary double. The command keeps the process ID. A
// seccomp filter reports its syncs to a child process, which lets each sync continue when it is due.
// LD_PRELOAD would be simpler, but has no effect on programs in Go, such as etcd.

#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <stddef.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define MAX_WAITING 1024
#define REREAD_SECONDS 0.02  // A new delay also applies to the syncs that already wait.

static double now(void) {
    struct timespec clock;
    clock_gettime(CLOCK_MONOTONIC, &clock);
    return clock.tv_sec + clock.tv_nsec / 1e9;
}

// Returns a descriptor that reports the syncs of this process and of its future children.
static int intercept_syncs(void) {
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);  // Otherwise, only root may set a filter.
    // As with a real disk, a signal with a handler does not interrupt the wait.
    return syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER,
                   SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV, &program);
}

// Delays syncs until the command has ended. All have the same delay, so the oldest is due first.
static void delay_syncs(int reports, int delay_file, int command) {
    struct { __u64 id; double since; } waiting[MAX_WAITING];
    int count = 0;
    for (;;) {
        double delay;
        if (pread(delay_file, &delay, sizeof delay, 0) != sizeof delay) errx(1, "cannot read the delay");
        double pause = count ? waiting[0].since + delay - now() : REREAD_SECONDS;
        if (pause <= 0) {
            struct seccomp_notif_resp answer = {.id = waiting[0].id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
            ioctl(reports, SECCOMP_IOCTL_NOTIF_SEND, &answer);  // fails if the caller was killed
            memmove(waiting, waiting + 1, --count * sizeof *waiting);
            continue;
        }
        struct timespec timeout = {0, 1e9 * (pause < REREAD_SECONDS ? pause : REREAD_SECONDS)};
        struct pollfd events[] = {{command, POLLIN, 0}, {reports, count < MAX_WAITING ? POLLIN : 0, 0}};
        ppoll(events, 2, count ? &timeout : NULL, NULL);
        if (events[0].revents) return;
        struct seccomp_notif report = {0};
        if (events[1].revents & POLLIN && ioctl(reports, SECCOMP_IOCTL_NOTIF_RECV, &report) == 0) {
            waiting[count].id = report.id;
            waiting[count++].since = now();
        }
    }
}

int main(int argc, char **argv) {
    if (argc < 3) errx(2, "usage: slow_disk FILE COMMAND...");
    int delay_file = open(argv[1], O_RDONLY | O_CLOEXEC);
    if (delay_file < 0) err(1, "%s", argv[1]);
    int command = syscall(SYS_pidfd_open, getpid(), 0);
    int reports = intercept_syncs();
    if (command < 0 || reports < 0) err(1, "needs Linux 5.19 or newer with seccomp");
    pid_t child = fork();
    if (child < 0) err(1, "fork");
    if (child > 0) {
        execvp(argv[2], argv + 2);
        err(1, "%s", argv[2]);
    }
    setsid();  // The command still needs its syncs while it shuts down after Ctrl-C.
    // Tests find nodes by their command lines, and must not mistake this process for one.
    for (int i = 0; i < argc; i++) memset(argv[i], 0, strlen(argv[i]));
    delay_syncs(reports, delay_file, command);
}
