package process

import "syscall"

// attributes puts a process in its own group, so that terminal signals reach only its parent.
// Unless it is detached, the process is killed when its parent exits.
func attributes(detached bool) *syscall.SysProcAttr {
	if detached {
		return &syscall.SysProcAttr{Setsid: true}
	}
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}
