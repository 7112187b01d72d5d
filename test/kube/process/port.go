package process

import (
	"fmt"
	"net"
)

// FreePorts returns n different unused ports of 127.0.0.1.
// Another process may take a port first, so the caller should retry with new ports if its server cannot listen.
func FreePorts(n int) ([]int, error) {
	ports := make([]int, 0, n)
	for range n {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, fmt.Errorf("find a free port: %w", err)
		}
		defer l.Close() // keep the port open until the end, so that all ports differ
		ports = append(ports, l.Addr().(*net.TCPAddr).Port)
	}
	return ports, nil
}
