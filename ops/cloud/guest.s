# The whole guest: a boot sector. Sector 1 of its disk has a label, which the first boot draws, and a record number.
# Every second it writes the next number there, and then prints on the serial port:
#
#     disk 3141592653: booted at record 17, wrote record 25

        .code16
        .set SEGMENT, 0x07c0            # where the BIOS loads this sector
        .set LABEL, 512                 # sector 1 is read to the memory after it
        .set RECORD, 516
        .set READ, 0x42
        .set WRITE, 0x43
        .set SERIAL, 0x3f8
        .set TICKS_PER_SECOND, 18

        ljmp $SEGMENT, $start
start:  push %cs
        pop %ds
        cld
        sti
        mov %dl, drive
        mov $READ, %ah
        call transfer
        mov RECORD, %eax
        mov %eax, found
        cmpl $0, LABEL
        jne work
        rdtsc
        or $1, %al
        mov %eax, LABEL

work:   incl RECORD
        mov $WRITE, %ah
        call transfer
        mov $words, %si
        mov LABEL, %ebx
        call field
        mov found, %ebx
        call field
        mov RECORD, %ebx
        call field
        call string
        mov $TICKS_PER_SECOND, %cx
sleep:  hlt
        loop sleep
        jmp work

# Reads or writes sector 1. After an error the guest stays silent, so it never reports what the disk lacks.
transfer:
        mov $0, %al
        mov drive, %dl
        mov $request, %si
        int $0x13
        jc failed
        ret
failed: hlt
        jmp failed

# Prints the string at SI, and then EBX in decimal.
field:  call string
        mov %ebx, %eax
        mov $10, %ebx
        xor %cx, %cx
divide: xor %edx, %edx
        div %ebx
        push %dx
        inc %cx
        test %eax, %eax
        jnz divide
digit:  pop %ax
        add $'0', %al
        call put
        loop digit
        ret

# Prints the string at SI, and leaves SI at the next one.
string: lodsb
        test %al, %al
        jz done
        call put
        jmp string

put:    mov $SERIAL, %dx
        out %al, %dx
done:   ret

words:  .asciz "disk ", ": booted at record ", ", wrote record ", "\n"
drive:  .byte 0
found:  .long 0
request:
        .word 16, 1, LABEL, SEGMENT     # size of the request, sectors, and the buffer
        .quad 1

        .org 446                        # Nova refuses a raw disk whose partition table is empty
        .byte 0x80, 0, 0, 0, 0x83, 0, 0, 0
        .long 2048, 2048
        .org 510
        .word 0xaa55
