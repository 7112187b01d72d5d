package human

import "testing"

func TestDecode(t *testing.T) {
	for data, want := range map[string]string{
		"":                      "",
		"pä\r\n":                "pä\r\n",
		"p\xe4\x00\xff":         "p\xe4\x00\xff",
		"\ufeffpä":              "pä",
		"\xff\xfep\x00\xe4\x00": "pä",
		"\xfe\xff\x00p\x00\xe4": "pä",
		"\xff\xfep\x00\xe4":     "p\ufffd",
	} {
		if got := DecodeText([]byte(data)); got != want {
			t.Errorf("Decode(%q) = %q, want %q", data, got, want)
		}
	}
}
