package pemfile

import (
	"crypto/tls"
	"slices"
)

// LoadBundle is like LoadKeyPair, but the key's certificate may be anywhere in its file. That certificate comes first in the result.
func LoadBundle(certPath, keyPath string) (tls.Certificate, error) {
	cert, err := Read(certPath)
	if err != nil {
		return tls.Certificate{}, err
	}
	key, err := Read(keyPath)
	if err != nil {
		return tls.Certificate{}, err
	}
	for i := range cert.blocks {
		rotated := *cert
		rotated.blocks = slices.Concat(cert.blocks[i:], cert.blocks[:i])
		if pair, err := KeyPair(&rotated, key); err == nil {
			return pair, nil
		}
	}
	return KeyPair(cert, key)
}
