// Replaces everything below `WithLock` in the example. See driver.py.

void Say(std::string line) {
  line += "\n";
  if (write(1, line.data(), line.size()) < 0) std::abort();
}

void Run(const std::string& line) {
  std::string name, key, gate;
  double seconds = 0;
  std::istringstream(line) >> name >> key >> seconds >> gate;
  const auto work = [&](uint64_t token, const RenewFunction& renew) {
    renew();
    Say("enter " + name + " " + std::to_string(token));
    do std::this_thread::sleep_for(10ms);
    while (access(gate.c_str(), F_OK) != 0);
    Say("leave " + name);
  };

  const auto started = Clock::now();
  std::string outcome = "ok", message;
  try {
    WithLock(key, work, std::chrono::duration_cast<Clock::duration>(seconds * 1.0s), [] {},
             {{"traceparent", Variable("TRACEPARENT")}});
  } catch (const std::exception& error) {
    outcome = dynamic_cast<const NotAcquired*>(&error) ? "not-acquired" : "failed";
    message = error.what();
  }
  Say("done " + name + " " + outcome + " " + std::to_string((Clock::now() - started) / 1.0s) + " " + message);
}

int main() {
  for (std::string line; std::getline(std::cin, line);) std::thread(Run, line).detach();
}
