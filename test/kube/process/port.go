package process

import (
	"errors"
	"fmt"
	"syscall"
)

// FreePorts reserves n ports of 127.0.0.1 until the process exits. A server that sets SO_REUSEADDR, as Go does, can listen on them.
// The method is that of Keelson's package test/ports. This module does not import it, so that Kubernetes keeps its own dependencies.
func FreePorts(n int) ([]int, error) {
	ports := make([]int, n)
	for i := range ports {
		var err error
		if ports[i], err = reserve(); err != nil {
			return nil, fmt.Errorf("reserve a port: %w", err)
		}
	}
	return ports, nil
}

// reserve binds a socket to a port of the kernel's choice, and leaves it open. The kernel then picks that port for nobody else.
func reserve() (int, error) {
	fd, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		return 0, err
	}
	bindErr := syscall.Bind(fd, &syscall.SockaddrInet4{Addr: [4]byte{127, 0, 0, 1}})
	address, nameErr := syscall.Getsockname(fd)
	if err := errors.Join(bindErr, nameErr, syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1)); err != nil {
		return 0, errors.Join(err, syscall.Close(fd))
	}
	return address.(*syscall.SockaddrInet4).Port, nil
}
