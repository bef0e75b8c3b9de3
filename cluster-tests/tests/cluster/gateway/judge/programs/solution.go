package main

import (
	"bytes"
	"fmt"
)

var kept [][]byte

func depth(n int) int {
	if n == 0 {
		return 0
	}
	return depth(n-1) + 1
}

func main() {
	var problem, reply string
	var n, mistake, guess int
	fmt.Scan(&problem, &n)
	switch map[int]string{2: "BEHAVIOR"}[n] {
	case "slow":
		for {
		}
	case "hungry":
		for {
			kept = append(kept, bytes.Repeat([]byte{1}, 8192))
		}
	case "garbage":
		kept = make([][]byte, 16000)
		for i := 0; i < 128000; i++ {
			kept[i%16000] = bytes.Repeat([]byte{1}, 8192)
		}
	case "huge":
		kept = append(kept, bytes.Repeat([]byte{1}, 1200000000))
	case "crash":
		kept[0] = nil
	case "deep":
		depth(1000000)
	case "wrong":
		mistake = 1
	}
	switch problem {
	case "double":
		fmt.Println(2*n + mistake)
	case "split":
		fmt.Println(-1, n+1+mistake)
	default:
		for reply != "=" {
			guess++
			fmt.Println("?", guess)
			fmt.Scan(&reply)
		}
		fmt.Println("!", guess+mistake)
	}
}
