// delay PORT SERVER_PORT MICROSECONDS: relays connections on 127.0.0.1, and adds this time to each round trip.
//
// Each direction has a thread, which holds data back until half of that time after its arrival. Later data waits in the socket
// meanwhile. The kernel notes when it has arrived, so the delays do not add up.
#include <err.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

static const long SECOND_NS = 1000000000;
static long delay_ns;

// Owns both descriptors.
struct direction {
    int source;
    int destination;
};

static void sleep_until_due(struct msghdr *received) {
    struct timespec due;
    struct cmsghdr *arrival = CMSG_FIRSTHDR(received);
    if (arrival) {
        memcpy(&due, CMSG_DATA(arrival), sizeof due);
    } else {
        clock_gettime(CLOCK_REALTIME, &due);
    }
    due.tv_nsec += delay_ns;
    due.tv_sec += due.tv_nsec / SECOND_NS;
    due.tv_nsec %= SECOND_NS;
    clock_nanosleep(CLOCK_REALTIME, TIMER_ABSTIME, &due, NULL);
}

static void *forward(void *argument) {
    struct direction *direction = argument;
    char data[65536];
    _Alignas(struct cmsghdr) char arrival[CMSG_SPACE(sizeof(struct timespec))];
    for (;;) {
        struct iovec buffer = {.iov_base = data, .iov_len = sizeof data};
        struct msghdr message = {.msg_iov = &buffer, .msg_iovlen = 1, .msg_control = arrival, .msg_controllen = sizeof arrival};
        ssize_t size = recvmsg(direction->source, &message, 0);
        if (size <= 0) break;
        sleep_until_due(&message);
        if (write(direction->destination, data, size) != size) break;
    }

    // This also ends the opposite direction.
    shutdown(direction->destination, SHUT_RDWR);
    close(direction->source);
    close(direction->destination);
    free(direction);
    return NULL;
}

static void start_direction(int source, int destination) {
    int on = 1;
    setsockopt(source, SOL_SOCKET, SO_TIMESTAMPNS, &on, sizeof on);
    setsockopt(destination, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);

    struct direction *direction = malloc(sizeof *direction);
    direction->source = dup(source);
    direction->destination = dup(destination);
    pthread_t thread;
    if (pthread_create(&thread, NULL, forward, direction) != 0) errx(1, "cannot start a thread");
    pthread_detach(thread);
}

int main(int argc, char **argv) {
    if (argc != 4) errx(2, "expected PORT SERVER_PORT MICROSECONDS");
    struct sockaddr_in own = {.sin_family = AF_INET, .sin_port = htons(atoi(argv[1])), .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    struct sockaddr_in remote = own;
    remote.sin_port = htons(atoi(argv[2]));
    delay_ns = atol(argv[3]) * 1000 / 2;
    signal(SIGPIPE, SIG_IGN);
    // By default, each sleep may last 50 µs longer.
    prctl(PR_SET_TIMERSLACK, 1);

    int entrance = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(entrance, (struct sockaddr *)&own, sizeof own) != 0) err(1, "port %s", argv[1]);
    listen(entrance, SOMAXCONN);
    for (;;) {
        int client = accept(entrance, NULL, NULL);
        if (client < 0) err(1, "accept");
        int server = socket(AF_INET, SOCK_STREAM, 0);
        if (connect(server, (struct sockaddr *)&remote, sizeof remote) == 0) {
            start_direction(client, server);
            start_direction(server, client);
        }
        close(client);
        close(server);
    }
}
