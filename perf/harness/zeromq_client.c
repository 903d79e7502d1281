/* The C client of perf/gateway.py, which compiles and runs it.
 *
 *     zeromq_client ENDPOINT SERVER_KEY PUBLIC_KEY SECRET_KEY WORKLOAD IN_FLIGHT BATCH
 *
 * For each count that it reads from standard input, it sends that many messages of 64 bytes, and prints the seconds
 * that they took. It exits with 1 after any error reply or timeout.
 *
 * The workload "send" sends to the Python agent 7, "request" makes requests of that agent, and "forward" sends to an
 * agent in a second thread, which acknowledges every message. One reply confirms BATCH sends, and one acknowledgement
 * covers up to BATCH messages. With a BATCH of 1, the client sends no batches.
 */
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <zmq.h>

#define MAX_BODY 8192
#define MAX_BATCH 200
#define PARTIAL 2
#define FINAL 3
#define DATA "\"data\":\"eHh4eHh4eHh4eHh4eHh4eHh4eHh4eHh4eHh4eHh4eHh4eHh4eHh4eHh4eHh4eHh4eHh4eHh4eHh4eHh4eHh4eA==\""

static long count;
static long in_flight;
static long batch;

static void fail(const char *reason) {
    fprintf(stderr, "zeromq_client: %s\n", reason);
    exit(1);
}

static void *connect_to(void *context, char **argv) {
    void *socket = zmq_socket(context, ZMQ_DEALER);
    int timeout_ms = 30000;
    zmq_setsockopt(socket, ZMQ_RCVTIMEO, &timeout_ms, sizeof timeout_ms);
    zmq_setsockopt(socket, ZMQ_CURVE_SERVERKEY, argv[2], 41);
    zmq_setsockopt(socket, ZMQ_CURVE_PUBLICKEY, argv[3], 41);
    zmq_setsockopt(socket, ZMQ_CURVE_SECRETKEY, argv[4], 41);
    if (zmq_connect(socket, argv[1]) != 0) fail("cannot connect");
    return socket;
}

static void post(void *socket, const char *service, const char *arguments) {
    zmq_send(socket, "MDPC02", 6, ZMQ_SNDMORE);
    zmq_send(socket, "\x01", 1, ZMQ_SNDMORE);
    zmq_send(socket, service, strlen(service), ZMQ_SNDMORE);
    zmq_send(socket, arguments, strlen(arguments), 0);
}

/* Returns PARTIAL or FINAL, or 0 if `flags` has ZMQ_DONTWAIT and no reply has arrived. */
static int receive(void *socket, char *body, int flags) {
    char command;
    if (zmq_recv(socket, body, MAX_BODY, flags) < 0) {
        if (flags) return 0;
        fail("no reply");
    }
    zmq_recv(socket, &command, 1, 0);
    int frames = 2;
    int more = 1;
    for (size_t length = sizeof more; more; frames++) {
        int size = zmq_recv(socket, body, MAX_BODY - 1, 0);
        if (size < 0 || size >= MAX_BODY) fail("a reply is too long");
        body[size] = 0;
        zmq_getsockopt(socket, ZMQ_RCVMORE, &more, &length);
    }
    if (frames != 4) fail(body);
    return command;
}

/* Acknowledges `count` messages, and waits until the node has confirmed the last one. */
static void *acknowledge_all(void *socket) {
    char body[MAX_BODY];
    char ids[MAX_BODY / 2];
    long received = 0;
    long unanswered = 0;
    long held = 0;
    int length = 0;
    while (received < count || unanswered) {
        int command = receive(socket, body, held ? ZMQ_DONTWAIT : 0);
        char *id = command == PARTIAL ? strstr(body, "\"id\":") : NULL;
        if (command == FINAL) {
            if (strcmp(body, "true") != 0) fail("an acknowledgement was not accepted");
            unanswered--;
        }
        if (id != NULL) {
            length += sprintf(ids + length, ",%lld", atoll(id + strlen("\"id\":")));
            received++;
            held++;
        }
        if (held && (held == batch || command == 0 || received == count)) {
            int wants_reply = batch == 1 || received == count;
            if (batch == 1) sprintf(body, "{\"id\":%s}", ids + 1);
            else sprintf(body, "{\"id\":[%s],\"reply\":%s}", ids + 1, wants_reply ? "true" : "false");
            post(socket, "zmesh.ack", body);
            unanswered += wants_reply;
            held = length = 0;
        }
    }
    return NULL;
}

static void send_all(void *socket, const char *service, int to) {
    char body[MAX_BODY];
    char with_reply[256];
    char without_reply[256];
    sprintf(with_reply, "{\"to\":%d," DATA "}", to);
    sprintf(without_reply, "{\"to\":%d," DATA ",\"reply\":false}", to);
    long sent = 0;
    for (long confirmed = 0; confirmed < count; confirmed += batch) {
        while (sent < count && sent - confirmed < in_flight) {
            sent++;
            post(socket, service, sent % batch == 0 || sent == count ? with_reply : without_reply);
        }
        receive(socket, body, 0);
    }
}

static double now_s(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + now.tv_nsec / 1e9;
}

int main(int argc, char **argv) {
    char body[MAX_BODY];
    if (argc != 8) fail("wrong number of arguments");
    in_flight = atol(argv[6]);
    batch = atol(argv[7]);
    if (batch < 1 || batch > in_flight || batch > MAX_BATCH) fail("the batch size is out of range");
    void *context = zmq_ctx_new();
    void *sender = connect_to(context, argv);
    void *receiver = NULL;
    if (strcmp(argv[5], "forward") == 0) {
        receiver = connect_to(context, argv);
        sprintf(body, "{\"id\":8,\"concurrency\":%ld}", in_flight);
        post(receiver, "zmesh.register", body);
        receive(receiver, body, 0);
    }
    while (scanf("%ld", &count) == 1) {
        pthread_t thread;
        double started_s = now_s();
        if (receiver != NULL) pthread_create(&thread, NULL, acknowledge_all, receiver);
        send_all(sender, strcmp(argv[5], "request") == 0 ? "zmesh.request" : "zmesh.send", receiver != NULL ? 8 : 7);
        if (receiver != NULL) pthread_join(thread, NULL);
        printf("%f\n", now_s() - started_s);
        fflush(stdout);
    }
    return 0;
}
