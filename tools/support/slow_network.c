// Returns each packet of a TUN device after a delay, as if its recipient had sent it.
// slow_network.py builds and starts it.
//
//     slow_network SECONDS <DEVICE
//
// netem would be simpler, but many kernels for containers lack it.

#define _GNU_SOURCE
#include <err.h>
#include <netinet/ip.h>
#include <poll.h>
#include <stdlib.h>
#include <sys/queue.h>
#include <time.h>
#include <unistd.h>

struct packet {
    STAILQ_ENTRY(packet) next;
    double due;
    ssize_t length;
    union { struct iphdr header; char bytes[IP_MAXPACKET]; };
};

static STAILQ_HEAD(, packet) waiting = STAILQ_HEAD_INITIALIZER(waiting);

static double now(void) {
    struct timespec clock;
    clock_gettime(CLOCK_MONOTONIC, &clock);
    return clock.tv_sec + clock.tv_nsec / 1e9;
}

static void receive(double delay) {
    struct packet *packet = malloc(sizeof *packet);
    if (!packet || (packet->length = read(STDIN_FILENO, packet->bytes, IP_MAXPACKET)) < 0) err(1, "read");
    if (packet->header.version != IPVERSION) {
        free(packet);
        return;
    }
    // Checksums are sums, so they do not depend on the order of the addresses.
    in_addr_t sender = packet->header.saddr;
    packet->header.saddr = packet->header.daddr;
    packet->header.daddr = sender;
    packet->due = now() + delay;
    STAILQ_INSERT_TAIL(&waiting, packet, next);
}

int main(int argc, char **argv) {
    if (argc != 2) errx(2, "usage: slow_network SECONDS <DEVICE");
    double delay = atof(argv[1]);
    for (;;) {
        struct packet *oldest = STAILQ_FIRST(&waiting);
        double pause = oldest ? oldest->due - now() : 1;
        if (pause <= 0) {
            if (write(STDIN_FILENO, oldest->bytes, oldest->length) < 0) err(1, "write");
            STAILQ_REMOVE_HEAD(&waiting, next);
            free(oldest);
            continue;
        }
        struct timespec timeout = {pause, 1e9 * (pause - (time_t)pause)};
        struct pollfd device = {STDIN_FILENO, POLLIN, 0};
        if (ppoll(&device, 1, &timeout, NULL) > 0) receive(delay);
    }
}
