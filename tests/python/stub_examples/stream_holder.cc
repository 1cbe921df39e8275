// Holds the key in its argument with the defaults of the API, and makes no gRPC call until it has read a line.

#include <grpcpp/grpcpp.h>

#include <iostream>

#include "ticketlock/v1/service.grpc.pb.h"

namespace v1 = ticketlock::v1;

int main(int, char** arguments) {
  v1::LockService::Stub locks(grpc::CreateChannel("127.0.0.1:8476", grpc::InsecureChannelCredentials()));
  v1::LockRequest request;
  request.set_key(arguments[1]);
  request.set_owner("ann");
  request.set_on_disconnect(v1::ON_DISCONNECT_RELEASE);

  grpc::ClientContext context;
  auto stream = locks.Lock(&context, request);
  v1::LockResponse message;
  while (!message.has_granted()) {
    if (!stream->Read(&message)) return 1;
  }

  std::cout << "token " << message.granted().fencing_token() << std::endl;
  std::cin.get();
}
