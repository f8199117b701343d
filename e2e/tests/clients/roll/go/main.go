// Package main has the programs that use go-redis and rueidis: NAME HOST PORT, and the arguments of that program.
package main

import (
	"log"
	"net"
	"os"
)

func main() {
	address := net.JoinHostPort(os.Args[2], os.Args[3])
	switch os.Args[1] {
	case "roll":
		roll(address, os.Args[4], os.Args[5])
	case "listen":
		listen(address)
	default:
		log.Fatalf("there is no program %s", os.Args[1])
	}
}
