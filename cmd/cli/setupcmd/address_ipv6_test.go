package setupcmd

import (
	"net/netip"
	"testing"
)

const ifInet6 = `20010db8000a00009c1d2e3f4a5b6c7d 02 40 00 01     eth0
20010db8000b00000000000000000002 02 40 00 80     eth0
20010db8000a00000000000000000009 02 40 00 c8     eth0
20010db8000a0000505400fffe000001 02 40 00 00     eth0
20010db8000c0000505400fffe000001 02 40 00 20     eth0
fe80000000000000505400fffe000001 02 40 20 80     eth0
20010db8000d00001111222233334444 03 40 00 01    wlan0
fe80000000000000505400fffe000002 03 40 20 80    wlan0
00000000000000000000000000000001 01 80 10 80       lo
`

func TestStableAddress(t *testing.T) {
	table := parseAddressTable(ifInet6)
	for given, want := range map[string]string{
		"2001:db8:a:0:9c1d:2e3f:4a5b:6c7d": "2001:db8:a:0:5054:ff:fe00:1", // temporary
		"2001:db8:a::9":                    "2001:db8:a:0:5054:ff:fe00:1", // another machine has it
		"2001:db8:c:0:5054:ff:fe00:1":      "2001:db8:b::2",               // deprecated with its whole network
		"2001:db8:d:0:1111:2222:3333:4444": "",
		"2001:db8:b::2":                    "2001:db8:b::2",
		"::1":                              "::1",
		"10.0.0.1":                         "10.0.0.1",
	} {
		if got, err := table.stable(netip.MustParseAddr(given)); (err != nil) != (want == "") || err == nil && got.String() != want {
			t.Errorf("%s: got %v, %v, want %q", given, got, err, want)
		}
	}
}

func FuzzAddressTable(f *testing.F) {
	f.Add(ifInet6)
	f.Fuzz(func(t *testing.T, text string) {
		table := parseAddressTable(text)
		for _, a := range table {
			if got, err := table.stable(a.ip); err == nil && !got.IsValid() {
				t.Errorf("%s became an invalid address", a.ip)
			}
		}
	})
}
