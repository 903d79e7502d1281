/* Publishes one value to a topic. The keys come from 'zmesh token NAME --curve'.
 *
 *     cc publish.c -lzmq -o publish
 *     ./publish tcp://127.0.0.1:5555 sensors.hall '{"celsius": 21.5}'
 */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <zmq.h>

static void fail(const char *reason) {
    fprintf(stderr, "%s\n", reason);
    exit(1);
}

static void set_key(void *socket, int option, const char *variable) {
    const char *key = getenv(variable);
    if (key == NULL || zmq_setsockopt(socket, option, key, strlen(key) + 1) != 0)
        fail("set the variables that 'zmesh token NAME --curve' prints");
}

int main(int argc, char **argv) {
    char body[4096];
    int timeout_ms = 30000;
    if (argc != 4) fail("usage: publish ENDPOINT TOPIC JSON");
    int size = snprintf(body, sizeof body, "{\"topic\": \"%s\", \"value\": %s}", argv[2], argv[3]);
    if (size >= (int)sizeof body) fail("the value is too long");

    void *socket = zmq_socket(zmq_ctx_new(), ZMQ_REQ);
    zmq_setsockopt(socket, ZMQ_RCVTIMEO, &timeout_ms, sizeof timeout_ms);
    zmq_setsockopt(socket, ZMQ_IPV6, &(int){strchr(argv[1], '[') != NULL}, sizeof(int));
    set_key(socket, ZMQ_CURVE_SERVERKEY, "CURVE_SERVERKEY");
    set_key(socket, ZMQ_CURVE_PUBLICKEY, "CURVE_PUBLICKEY");
    set_key(socket, ZMQ_CURVE_SECRETKEY, "CURVE_SECRETKEY");
    if (zmq_connect(socket, argv[1]) != 0) fail("the endpoint must be tcp://HOST:PORT");

    zmq_send(socket, "MDPC01", 6, ZMQ_SNDMORE);
    zmq_send(socket, "zmesh.publish", 13, ZMQ_SNDMORE);
    zmq_send(socket, body, size, 0);

    /* A result has three frames. An error has five, and the last one is its message. */
    int frames = 0;
    int more = 1;
    for (size_t length = sizeof more; more; frames++) {
        memset(body, 0, sizeof body);
        if (zmq_recv(socket, body, sizeof body - 1, 0) < 0) fail("no reply: check the endpoint and the keys");
        zmq_getsockopt(socket, ZMQ_RCVMORE, &more, &length);
    }
    if (frames != 3) fail(body);
}
