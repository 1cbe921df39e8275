/* Makes the static program ignore /etc/nsswitch.conf.
 *
 * For a service such as `mdns4` or `myhostname` in that file, glibc would load a library of the host, together with the host's own glibc.
 * Two versions of glibc in one process can crash it. `files` and `dns` are built in. */

#include <nss.h>

__attribute__((constructor)) static void use_built_in_services(void) {
  __nss_configure_lookup("hosts", "files dns");
  __nss_configure_lookup("passwd", "files");
  __nss_configure_lookup("group", "files");
}
