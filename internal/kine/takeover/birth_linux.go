package takeover

import (
	"time"

	"golang.org/x/sys/unix"
)

// birthTime returns when a file was created, in nanoseconds, or 0 if that is unknown.
func birthTime(path string) int64 {
	var st unix.Statx_t
	if unix.Statx(unix.AT_FDCWD, path, 0, unix.STATX_BTIME, &st) != nil || st.Mask&unix.STATX_BTIME == 0 {
		return 0
	}
	return time.Unix(st.Btime.Sec, int64(st.Btime.Nsec)).UnixNano()
}
