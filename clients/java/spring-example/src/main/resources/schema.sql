CREATE TABLE IF NOT EXISTS accounts (id bigint PRIMARY KEY, balance bigint NOT NULL DEFAULT 0, token bigint NOT NULL);
CREATE TABLE IF NOT EXISTS reports (id bigserial PRIMARY KEY, started timestamptz NOT NULL DEFAULT now(), finished timestamptz, total numeric);
