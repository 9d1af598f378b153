/* User-Mode Linux 6.1 restores floating-point registers from a buffer of a fixed size. A host with
 * AMX needs a longer one, so the guest panics at boot. This preloaded library pads it with zeros. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <elf.h>
#include <linux/ptrace.h>
#include <string.h>
#include <sys/uio.h>

static long (*real_ptrace)(int, int, void *, void *);

__attribute__((constructor)) static void find_ptrace(void)
{
	real_ptrace = dlsym(RTLD_NEXT, "ptrace");
}

long ptrace(int request, int pid, void *address, void *data)
{
	static char buffer[1 << 16]; /* The host reads only as much as it needs. */
	struct iovec padded = {buffer, sizeof buffer};
	struct iovec *given = data;

	if (request != PTRACE_SETREGSET || (long)address != NT_X86_XSTATE)
		return real_ptrace(request, pid, address, data);
	memcpy(buffer, given->iov_base, given->iov_len);
	return real_ptrace(request, pid, address, &padded);
}
