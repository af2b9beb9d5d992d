/* Messages between the processes of one machine, for nccl.cpp.
 *
 * Each process listens on an abstract Unix socket, which leaves no file behind. Messages from one
 * process to another keep their order. Sending never blocks, and a dead peer causes no error.
 */
#pragma once
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <condition_variable>
#include <cstdint>
#include <cstdio>
#include <deque>
#include <map>
#include <mutex>
#include <random>
#include <string>
#include <thread>

namespace {

using Bytes = std::string;
using Address = uint64_t; /* of a process */
using Lock = std::unique_lock<std::mutex>;

/* Globals are never destroyed, because detached threads use them during exit. */
auto &mutex = *new std::mutex; /* guards all state of the library */
auto &changed = *new std::condition_variable;

[[noreturn]] void fail(const std::string &why) {
    fprintf(stderr, "simulated NCCL: %s\n", why.c_str());
    abort();
}

uint64_t random_id() {
    std::random_device source;
    return uint64_t{source()} << 32 | source();
}

/* Defined in nccl.cpp. Called for each message, with the mutex held. */
void on_message(Address sender, uint64_t comm, const std::string &tag, Bytes body);

struct Header {
    Address sender;
    uint64_t comm, tag_nbytes, body_nbytes;
};

/* Return a socket on which `attach`, bind or connect, has succeeded, or -1. */
int open_socket(Address address, int (*attach)(int, const sockaddr *, socklen_t)) {
    sockaddr_un name = {AF_UNIX, {}};
    snprintf(name.sun_path + 1, sizeof name.sun_path - 1, "simulated-nccl-%lx", address);
    int file = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (file < 0) fail("cannot create a socket");
    return attach(file, reinterpret_cast<sockaddr *>(&name), sizeof name) ? close(file), -1 : file;
}

/* Repeat `call`, send or recv, for all bytes. Return false if the peer is gone. */
template <typename Call> bool transfer(Call call, int file, void *data, size_t nbytes) {
    for (size_t done = 0; done < nbytes;) {
        ssize_t more = call(file, static_cast<char *>(data) + done, nbytes - done, MSG_NOSIGNAL);
        if (more > 0) done += more;
        else if (more == 0 || errno != EINTR) return false;
    }
    return true;
}

void read_messages(int file) {
    for (Header header; transfer(recv, file, &header, sizeof header);) {
        Bytes tag(header.tag_nbytes, 0), body(header.body_nbytes, 0);
        if (!transfer(recv, file, tag.data(), tag.size())) break;
        if (!transfer(recv, file, body.data(), body.size())) break;
        Lock lock(mutex);
        on_message(header.sender, header.comm, tag, std::move(body));
        changed.notify_all();
    }
    close(file);
}

Address own_address() {
    static Address address = [] {
        Address chosen = random_id();
        int listener = open_socket(chosen, bind);
        if (listen(listener, SOMAXCONN)) fail("cannot listen on a socket");
        std::thread([listener] {
            for (;;) {
                int file = accept4(listener, nullptr, nullptr, SOCK_CLOEXEC);
                if (file >= 0) std::thread(read_messages, file).detach();
                else if (errno != EINTR) fail("cannot accept a connection");
            }
        }).detach();
        return chosen;
    }();
    return address;
}

struct Outbox {
    std::deque<Bytes> messages; /* including the one that is being written */
    std::condition_variable filled;
};
auto &outboxes = *new std::map<Address, Outbox>;

void write_messages(Address receiver, Outbox *outbox) {
    int file = open_socket(receiver, connect);
    for (Lock lock(mutex);;) {
        outbox->filled.wait(lock, [&] { return !outbox->messages.empty(); });
        Bytes &message = outbox->messages.front();
        lock.unlock();
        transfer(send, file, message.data(), message.size());
        lock.lock();
        outbox->messages.pop_front();
        changed.notify_all();
    }
}

template <typename T> Bytes bytes_of(const T &value) {
    return Bytes(reinterpret_cast<const char *>(&value), sizeof value);
}

/* Queue a message. The caller holds the mutex. */
void post(Address receiver, uint64_t comm, const std::string &tag, const Bytes &body = "") {
    if (receiver == own_address()) {
        on_message(receiver, comm, tag, body);
        return changed.notify_all();
    }
    auto [entry, is_new] = outboxes.try_emplace(receiver);
    if (is_new) std::thread(write_messages, receiver, &entry->second).detach();
    Header header = {own_address(), comm, tag.size(), body.size()};
    entry->second.messages.push_back(bytes_of(header) + tag + body);
    entry->second.filled.notify_one();
}

/* Return whether `receiver` would get all its messages if this process exited. */
bool is_flushed(Address receiver) {
    return !outboxes.count(receiver) || outboxes[receiver].messages.empty();
}

} // namespace
