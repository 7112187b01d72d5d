package setupcmd

import (
	"encoding/hex"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
)

// The settings keep an address for years. So the commands never choose an IPv6 address that the kernel is going to remove.

// These are the IFA_F_ flags of Linux.
const (
	flagTemporary  = 0x01
	flagDuplicate  = 0x08
	flagDeprecated = 0x20
)

// addressTable has the IPv6 addresses of the machine.
type addressTable []localAddress

type localAddress struct {
	ip     netip.Addr
	device string
	flags  uint64
}

func (a localAddress) lasts() bool { return a.flags&(flagTemporary|flagDuplicate|flagDeprecated) == 0 }

// readAddressTable returns an empty table if the machine has no IPv6.
func readAddressTable(proc string) addressTable {
	if proc == "" {
		return nil
	}
	data, _ := os.ReadFile(filepath.Join(proc, "net", "if_inet6"))
	return parseAddressTable(string(data))
}

// parseAddressTable reads lines with an address, an index, a prefix length, a scope, the flags and an interface.
func parseAddressTable(text string) (t addressTable) {
	for line := range strings.Lines(text) {
		f := strings.Fields(line)
		if len(f) != 6 {
			continue
		}
		raw, _ := hex.DecodeString(f[0])
		ip, ok := netip.AddrFromSlice(raw)
		if flags, err := strconv.ParseUint(f[4], 16, 32); ok && err == nil {
			t = append(t, localAddress{ip, f[5], flags})
		}
	}
	return t
}

// expiring returns the entry of an address that will not last.
func (t addressTable) expiring(ip netip.Addr) (_ localAddress, found bool) {
	for _, a := range t {
		if a.ip == ip && !a.lasts() {
			return a, true
		}
	}
	return localAddress{}, false
}

// stable returns ip if it lasts. Otherwise it returns the most similar address of the same interface that does.
func (t addressTable) stable(ip netip.Addr) (netip.Addr, error) {
	given, found := t.expiring(ip)
	if !found {
		return ip, nil
	}
	for bits := 64; bits >= 0; bits-- { // the rest of a temporary address is random, and must not decide
		network := netip.PrefixFrom(ip, bits)
		for _, a := range t {
			if a.device == given.device && a.lasts() && a.ip.IsGlobalUnicast() && network.Contains(a.ip) {
				return a.ip, nil
			}
		}
	}
	return netip.Addr{}, fmt.Errorf("%s has only temporary or deprecated IPv6 addresses, such as %s, and the server would be unreachable when they expire. "+
		"Give the interface a stable address, or give a host name as --address", given.device, ip)
}
