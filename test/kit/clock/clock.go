// Package clock lets a test shift the wall clock of a program that imports this package.
//
// The program polls the file $CLOCK_FILE for an offset in seconds. After each change it logs the new time to standard error.
// The monotonic clock is unaffected, just as when an administrator changes the system time.
//
// Go reads the clock without the C library, so a tool like libfaketime cannot intercept the call. This package replaces the runtime's
// pointer to the kernel's clock_gettime instead. That needs -ldflags=-checklinkname=0, but no other package is compiled again.
// The overlays in this directory add the import to Keelson and to etcd: see make clock-server and make clock-etcd.
package clock

/*
#include <time.h>

static long offset;

static int shifted(clockid_t id, struct timespec *t) {
	int result = clock_gettime(id, t);
	if (id == CLOCK_REALTIME) {
		t->tv_sec += __atomic_load_n(&offset, __ATOMIC_RELAXED);
	}
	return result;
}

static void *shiftedAddress(void) { return shifted; }

static long swapOffset(long seconds) { return __atomic_exchange_n(&offset, seconds, __ATOMIC_SEQ_CST); }
*/
import "C"

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
	_ "unsafe" // for go:linkname
)

// clockGettime is the address of the C function that the runtime calls to read a clock.
//
//go:linkname clockGettime runtime.vdsoClockgettimeSym
var clockGettime uintptr

func init() {
	if path, ok := os.LookupEnv("CLOCK_FILE"); ok {
		atomic.StoreUintptr(&clockGettime, uintptr(C.shiftedAddress()))
		apply(path)
		go func() {
			for range time.Tick(20 * time.Millisecond) {
				apply(path)
			}
		}()
	}
}

// apply sets the offset that the file has, and logs a change. A test replaces the file by a rename, and may not have created it yet.
func apply(path string) {
	text, err := os.ReadFile(path)
	if err != nil {
		return
	}
	by, err := strconv.Atoi(strings.TrimSpace(string(text)))
	if err != nil {
		panic(fmt.Sprintf("clock: %s: %v", path, err))
	}
	if C.swapOffset(C.long(by)) != C.long(by) {
		fmt.Fprintf(os.Stderr, "clock: it is now %s, off by %d s\n", time.Now().UTC().Format(time.RFC3339), by)
	}
}
