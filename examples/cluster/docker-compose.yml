# Three etcd nodes and two Ticketlock servers, on one machine: `docker compose up --build`.
x-etcd: &etcd
  image: gcr.io/etcd-development/etcd:v3.5.17
  restart: unless-stopped
x-ticketlock: &ticketlock
  build: ../..
  # A server ends if it cannot reach etcd when it starts.
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
services:
  etcd1:
    <<: *etcd
    command: >-
      etcd --name etcd1 --data-dir /data
      --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://etcd1:2379
      --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://etcd1:2380
      --initial-cluster etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
    volumes: ["etcd1:/data"]
  etcd2:
    <<: *etcd
    command: >-
      etcd --name etcd2 --data-dir /data
      --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://etcd2:2379
      --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://etcd2:2380
      --initial-cluster etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
    volumes: ["etcd2:/data"]
  etcd3:
    <<: *etcd
    command: >-
      etcd --name etcd3 --data-dir /data
      --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://etcd3:2379
      --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://etcd3:2380
      --initial-cluster etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
    volumes: ["etcd3:/data"]
  ticketlock1:
    <<: *ticketlock
    command: >-
      serve --store etcd://etcd1:2379,etcd2:2379,etcd3:2379
      --listen 0.0.0.0:8476 --insecure --http off --advertise http://localhost:8476
    ports: ["127.0.0.1:8476:8476"]
  ticketlock2:
    <<: *ticketlock
    command: >-
      serve --store etcd://etcd1:2379,etcd2:2379,etcd3:2379
      --listen 0.0.0.0:8476 --insecure --http off --advertise http://localhost:9476
    ports: ["127.0.0.1:9476:8476"]
volumes:
  etcd1:
  etcd2:
  etcd3:
