// Creates channels that leave no socket behind, and do not keep the process alive.

import type { Socket } from "node:net";

import { connectivityState, type ChannelCredentials, type ChannelOptions, type Client as Channel } from "@grpc/grpc-js";

import { LockService } from "./api.js";

/**
 * Opens a channel. `security` must not be used for another one.
 *
 * If a channel of grpc-js 1.14 is closed before it is connected, a handshake with a silent peer keeps its socket, and a failed attempt is
 * repeated once more, which opens a connection that is never closed. Only the credentials see these sockets.
 */
export function openChannel(address: string, security: ChannelCredentials, options: ChannelOptions): Channel {
  const sockets = new Set<Socket>();
  let isClosed = false;
  const createConnector = security._createSecureConnector;
  security._createSecureConnector = (...parameters) => {
    const connector = createConnector.apply(security, parameters);
    const connect = connector.connect.bind(connector);
    connector.connect = (socket) => {
      if (isClosed) {
        socket.destroy();
        return Promise.reject(new Error("the channel is closed"));
      }
      sockets.add(socket.once("close", () => sockets.delete(socket)));
      return connect(unref(socket)).then((result) => ({ ...result, socket: unref(result.socket) }));
    };
    return connector;
  };
  const channel = new LockService(address, security, options);
  const close = channel.close.bind(channel);
  channel.close = () => {
    const state = channel.getChannel().getConnectivityState(false);
    isClosed = true;
    close();
    if (state === connectivityState.CONNECTING || state === connectivityState.TRANSIENT_FAILURE) {
      sockets.forEach((socket) => socket.destroy());
    }
  };
  return channel;
}

/** The library references a socket whenever it has calls, and the stream of a lock is one. */
function unref(socket: Socket): Socket {
  socket.ref = () => socket;
  return socket.unref();
}
